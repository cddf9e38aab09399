//! Tests what a node writes to Glance's tables, and how it handles rows that other services write there.

use glimpse_tests::{Database, Setup, eventually};
use serde_json::json;

use crate::{assert_consistent, id, migrate_and_start, new_image, on_both, run_registry_check};

on_both!(
    soft_deletion_matches_glance,
    delayed_delete_is_restorable,
    import_rows_match_glance_format,
    external_change_updates_etag_immediately,
    external_images_sort_by_creation_time,
    invalid_rows_are_reported_without_changes,
    placeholder_rows_stay_hidden,
    change_bypassing_triggers_is_not_overwritten,
    operations_of_other_services_are_left_running,
    glance_delayed_delete_is_restorable,
    glance_store_name_is_preserved,
);

const LONG_AGO: &str = "2020-01-01 00:00:00";

async fn soft_deletion_matches_glance(database: Database) {
    let (node, database) = migrate_and_start(database).await;
    let client = node.client();
    let id = client
        .create_active(json!({"os": "a", "tags": ["t"]}), "data")
        .await;
    let tag = format!("/v2/images/{id}/tags/t");
    let member = format!("/v2/images/{id}/members/m");
    let rows = || {
        database.sql(
            "SELECT name, value, deleted, deleted_at IS NULL FROM image_properties; \
             SELECT value, deleted FROM image_tags ORDER BY id; SELECT `member`, status, deleted FROM image_members; \
             SELECT status, deleted, meta_data FROM image_locations; SELECT status, deleted, deleted_at IS NULL FROM images",
        )
    };
    let location = r#"{"store":"local"}"#;
    client.share(&id, "m").await.expect(200);
    client
        .set_member_status(&id, "m", "accepted")
        .await
        .expect(200);

    client
        .patch(&id, json!([{"op": "remove", "path": "/os"}]))
        .await
        .expect(200);
    client.delete(&tag).await.expect(204);
    client.delete(&member).await.expect(204);
    assert_eq!(
        rows(),
        format!("os|a|1|0\nt|1\nm|accepted|1\nactive|0|{location}\nactive|0|1")
    );

    client
        .patch(&id, json!([{"op": "add", "path": "/os", "value": "b"}]))
        .await
        .expect(200);
    client.tag(&id, "t").await.expect(204);
    client.share(&id, "m").await.expect(200);
    assert_eq!(
        rows(),
        format!("os|b|0|1\nt|1\nt|0\nm|pending|0\nactive|0|{location}\nactive|0|1")
    );

    client.remove(&id).await.expect(204);
    assert_eq!(
        rows(),
        format!("os|b|1|0\nt|1\nt|1\nm|pending|1\ndeleted|1|{location}\ndeleted|1|0")
    );
    client.create(json!({"id": id})).await.expect(409);
    node.wait_for_file_count(0).await;
    assert_consistent(&node).await;
}

async fn delayed_delete_is_restorable(database: Database) {
    let database = database.migrated();
    let setup = Setup::new().set("workers.reaper.keep_deleted", "1h");
    let node = setup.with_database(&database).start().await;
    let client = node.client();
    let id = client
        .create_active(json!({"os": "a", "tags": ["t"]}), "data")
        .await;
    let rows = || {
        database.sql(
            "SELECT status, deleted FROM images; SELECT status, deleted FROM image_locations; \
             SELECT deleted FROM image_properties; SELECT COUNT(*) FROM image_tags WHERE deleted = 0",
        )
    };

    client.remove(&id).await.expect(204);
    assert_eq!(rows(), "pending_delete|1\npending_delete|1\n1\n0");
    assert_consistent(&node).await;

    client.post_action(&id, "restore").await.expect(204);
    assert_eq!(rows(), "active|0\nactive|0\n0\n1");
    assert_eq!(client.download(&id).await.expect(200).text(), "data");
    assert_consistent(&node).await;
}

async fn import_rows_match_glance_format(database: Database) {
    let (node, database) = migrate_and_start(database).await;
    let client = node.client();
    let id = client.create_queued(json!({})).await;
    client.stage(&id, "data").await.expect(204);
    client
        .import(&id, json!({"method": {"name": "glance-direct"}}))
        .await
        .expect(202);
    assert_eq!(client.wait_for_task(&id).await["status"], "success");

    let properties =
        database.sql("SELECT name, value, deleted FROM image_properties ORDER BY name");
    assert_eq!(
        properties,
        "os_glance_failed_import||0\nos_glance_importing_to_stores||0"
    );
    let task = database.sql("SELECT type, status, image_id, expires_at > created_at, result FROM tasks JOIN task_info ON id = task_id");
    assert_eq!(
        task,
        format!(r#"api_image_import|success|{id}|1|{{"image_id": "{id}"}}"#)
    );
    assert_consistent(&node).await;
}

async fn external_change_updates_etag_immediately(database: Database) {
    let (node, database) = migrate_and_start(database).await;
    let client = node.client();
    let id = client.create_queued(json!({"os": "a"})).await;
    let etag = async || client.show(&id).await.header("etag").unwrap().to_owned();

    // None of these statements changes `updated_at`.
    for (change, field, value) in [
        (
            "UPDATE images SET name = 'new'".to_owned(),
            "name",
            json!("new"),
        ),
        (
            "UPDATE image_properties SET value = 'b'".to_owned(),
            "os",
            json!("b"),
        ),
        (
            format!(
                "INSERT INTO image_tags (image_id, value, created_at, deleted) VALUES ('{id}', 't', '{LONG_AGO}', 0)"
            ),
            "tags",
            json!(["t"]),
        ),
        ("DELETE FROM image_properties".to_owned(), "os", json!(null)),
    ] {
        let before = etag().await;
        database.sql(&change);
        let stale = client.with_header("if-match", &before);
        stale.replace(&id, "min_ram", json!(1)).await.expect(412);
        assert_eq!(client.show(&id).await.json()[field], value);
        assert_ne!(etag().await, before, "{change}");
    }
    let before = etag().await;
    database.sql("UPDATE images SET name = name");
    assert_eq!(etag().await, before);

    database.sql("UPDATE images SET deleted = 1, status = 'deleted'");
    client.show(&id).await.expect(404);
    client.create(json!({"id": id})).await.expect(409);
    database.sql("DELETE FROM image_tags; DELETE FROM images");
    client.create(json!({"id": id})).await.expect(201);
}

async fn external_images_sort_by_creation_time(database: Database) {
    let (node, database) = migrate_and_start(database).await;
    let client = node.client();
    let years = [2010, 2014, 2099, 2012, 2016, 2011, 2098, 2018];
    for year in years {
        database.sql(&new_image(
            &id(year),
            "queued",
            &format!("{year}-01-01 00:00:00"),
        ));
    }
    let ours = client.create(json!({})).await.expect(201);
    assert!(ours.field("created_at").as_str() < "2090");

    for limit in years {
        let mut found = client
            .list_all(&format!(
                "name=theirs&created_at=gte:{limit}-01-01T00:00:00Z"
            ))
            .await;
        let mut wanted = Vec::from_iter(years.into_iter().filter(|year| *year >= limit).map(id));
        found.sort();
        wanted.sort();
        assert_eq!(found, wanted, "{limit}");
    }
}

async fn invalid_rows_are_reported_without_changes(database: Database) {
    let (node, database) = migrate_and_start(database).await;
    let client = node.client();
    let (odd, broken, nul, upper) = (id(1), id(2), id(3), id(4));
    let is_mysql = database.kind() == "mysql";
    let (with_nul, unchecked) = if is_mysql {
        ("'a\\0b'", "SET foreign_key_checks = 0;")
    } else {
        ("'a' || char(0) || 'b'", "")
    };
    let property =
        "INSERT INTO image_properties (id, image_id, name, value, created_at, deleted) VALUES";
    database.sql(
        &[
            new_image(&odd, "melting", LONG_AGO),
            new_image(&broken, "active", LONG_AGO),
            new_image(&nul, "queued", LONG_AGO),
            new_image(&upper.to_uppercase(), "queued", LONG_AGO),
            new_image("seventeen", "queued", LONG_AGO),
            format!(
                "INSERT INTO image_locations (id, image_id, value, meta_data, created_at, deleted) \
             VALUES (7, '{broken}', 'http://a/b', '{{oops', '{LONG_AGO}', 0);"
            ),
            format!("{property} (8, '{nul}', 'p', {with_nul}, '{LONG_AGO}', 0);"),
            format!(
                "{unchecked} {property} (9, '{}', 'p', 'v', '{LONG_AGO}', 0);",
                id(5)
            ),
        ]
        .concat(),
    );
    let mut wanted = vec![
        format!("images, id \"{odd}\": its status \"melting\" is unknown"),
        format!("images, id \"{broken}\": image_locations, id 7, has meta_data that is not a JSON"),
        "images, id \"seventeen\": its id is not a lowercase or uppercase UUID".to_owned(),
        format!("image_properties, id 9: its image \"{}\" has no row", id(5)),
    ];
    if !is_mysql {
        database.sql(&format!(
            "{property} (10, '{nul}', 'long', hex(zeroblob(40000)), '{LONG_AGO}', 0)"
        ));
        wanted.push("image_properties, id 10, exceeds MySQL's column size".to_owned());
    }

    assert_eq!(client.list_all("").await.len(), 3);
    assert_eq!(client.show(&nul).await.field("p"), "a\0b");
    for id in [&odd, &broken, &nul, &upper] {
        client.tag(id, "touched").await.expect(204);
    }
    let kept = database.sql(&format!(
        "SELECT status FROM images WHERE id = '{odd}'; SELECT meta_data FROM image_locations; \
         SELECT hex(value) FROM image_properties WHERE id = 8; SELECT COUNT(*) FROM image_tags JOIN images ON images.id = image_id"
    ));
    assert_eq!(kept, "melting\n{oops\n610062\n4");
    let found = run_registry_check(&node).await;
    assert!(wanted.iter().all(|line| found.contains(line)), "{found}");
    assert_eq!(found.lines().count(), wanted.len() + 1, "{found}");
    node.wait_for_log("melting").await;
    assert!(node.command(&["doctor"]).await.stdout.contains("melting"));

    database.sql("UPDATE images SET status = 'queued' WHERE status = 'melting'");
    assert_eq!(client.list_all("").await.len(), 4);
    assert!(!run_registry_check(&node).await.contains("melting"));
}

async fn placeholder_rows_stay_hidden(database: Database) {
    let database = database.migrated();
    let setup = Setup::new().set("api.show_multiple_locations", true);
    let node = setup.with_database(&database).start().await;
    let client = node.client();
    let row = "INSERT INTO image_locations (image_id, value, meta_data, status, created_at, deleted) VALUES";
    let id = client.create_queued(json!({})).await;
    database.sql(&format!(
        "{row} ('{id}', 'pending://a', '{{}}', 'pending', '{LONG_AGO}', 0), ('{id}', 'pending://b', '{{}}', 'uploading', '{LONG_AGO}', 0)"
    ));
    client.upload(&id, "data").await.expect(204);
    // A Glance client must not be able to mark a copy as defective through location metadata.
    database.sql(r#"UPDATE image_locations SET meta_data = '{"store": "local", "os_glance_defect": "missing"}' WHERE status = 'active'"#);

    let locations = client.show(&id).await.json()["locations"].take();
    assert_eq!(locations.as_array().unwrap().len(), 1, "{locations}");
    assert!(
        client
            .show(&id)
            .await
            .json()
            .get("os_glance_data_error")
            .is_none()
    );
    assert_eq!(
        database.sql("SELECT COUNT(*) FROM image_locations WHERE deleted = 0"),
        "3"
    );
}

async fn change_bypassing_triggers_is_not_overwritten(database: Database) {
    let database = database.migrated();
    let setup = Setup::new().set("registry.poll_interval", "1h");
    let mut node = setup.with_database(&database).start().await;
    let client = node.client();
    let first = client.create_queued(json!({})).await;
    let second = client.create_queued(json!({})).await;
    node.stop().await;
    database.sql("UPDATE images SET protected = 1; DELETE FROM glimpse_inbox");
    node.restart().await;
    let found = run_registry_check(&node).await;
    assert!(
        found.contains(&format!(
            "image/{second}: its rows were changed without firing the triggers"
        )),
        "{found}"
    );

    client.remove(&first).await.expect(403);
    assert_eq!(client.show(&second).await.json()["protected"], false);
    assert_eq!(
        node.command(&["registry", "migrate", "--again"]).await.code,
        Some(0)
    );
    assert_eq!(client.show(&second).await.json()["protected"], true);
    assert_consistent(&node).await;
}

async fn operations_of_other_services_are_left_running(database: Database) {
    let database = database.migrated();
    let setup = Setup::new()
        .set("workers.reaper.orphan_grace", "1ms")
        .set("workers.reaper.sweep_interval", "50ms")
        .set("import.max_jobs", 1);
    let node = setup.with_database(&database).start().await;
    let client = node.client();
    let (saving, deleted, task) = (id(1), id(2), id(3));
    database.sql(&[
        new_image(&saving, "saving", LONG_AGO),
        new_image(&deleted, "deleted", LONG_AGO),
        format!("INSERT INTO tasks (id, type, status, owner, created_at, deleted) VALUES ('{task}', 'import', 'pending', 'p', '{LONG_AGO}', 0);"),
    ].concat());
    client.show(&saving).await.expect(200);
    for id in [&saving, &deleted] {
        std::fs::write(node.store_dir().join(id), "data").unwrap();
    }

    let is_reaped = async || (!node.store_dir().join(&deleted).exists()).then_some(());
    eventually("the orphan goes", is_reaped).await;
    let own = client.create_queued(json!({})).await;
    client.stage(&own, "data").await.expect(204);
    client
        .import(&own, json!({"method": {"name": "glance-direct"}}))
        .await
        .expect(202);
    client.wait_for_status(&own, "active").await;

    assert!(node.store_dir().join(&saving).exists());
    assert_eq!(
        client
            .get(&format!("/v2/tasks/{task}"))
            .await
            .field("status"),
        "pending"
    );
    node.command_ok(&["doctor"]).await;
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn values_unfit_for_database_are_rejected_individually() {
    let (node, database) = migrate_and_start(Database::mysql()).await;
    let client = node.client();
    let id = client
        .create_queued(json!({"Colour": "red", "tags": ["a", "A"]}))
        .await;

    let twins = (0..24).map(|number| match number % 8 {
        0 => client.create(json!({"size_": "1", "SIZE_": "2"})),
        _ => client.create(json!({"fine": "yes"})),
    });
    let statuses = futures_util::future::join_all(twins).await;
    let refused: Vec<_> = statuses
        .iter()
        .filter(|response| response.status != 201)
        .collect();
    assert_eq!(refused.len(), 3);
    assert!(
        refused
            .iter()
            .all(|response| response.status == 409 && response.text().contains("Duplicate entry"))
    );
    let add = json!({"op": "add", "path": "/colour", "value": "blue"});
    let refused = client.patch(&id, json!([add])).await.expect(409);
    assert!(refused.text().contains(&id), "{}", refused.text());
    database.sql("ALTER TABLE images MODIFY name VARCHAR(8)");
    let refused = client.replace(&id, "name", json!("far too long")).await;
    assert!(refused.expect(400).text().contains("too long for column"));
    assert_eq!(client.show(&id).await.field("Colour"), "red");

    // The added property reuses the row of the removed property.
    client
        .patch(&id, json!([{"op": "remove", "path": "/Colour"}, add]))
        .await
        .expect(200);
    let rows = database.sql(&format!(
        "SELECT name, value, deleted FROM image_properties WHERE image_id = '{id}'"
    ));
    assert_eq!(rows, "colour|blue|0");
    client.share(&id, "e").await.expect(200);
    client.share(&id, "\u{c9}").await.expect(409);
    assert_eq!(client.list_all("tag=A").await, [id.as_str()]);
    client.remove(&id).await.expect(204);
    assert_consistent(&node).await;
}

async fn glance_delayed_delete_is_restorable(database: Database) {
    let (mut node, database) = migrate_and_start(database).await;
    let client = node.client();
    let id = client.create_active(json!({}), "data").await;
    let other = client.create_active(json!({}), "other").await;

    // Replay Glance's three transactions for a delayed delete, and let the node see each one.
    let deleted = format!("deleted = 1, deleted_at = '{LONG_AGO}', updated_at = '{LONG_AGO}'");
    for step in [
        format!(
            "UPDATE image_locations SET status = 'pending_delete', {deleted} WHERE image_id = '{id}'"
        ),
        format!("UPDATE images SET status = 'pending_delete' WHERE id = '{id}'"),
        format!("UPDATE images SET {deleted} WHERE id = '{id}'"),
    ] {
        database.sql(&step);
        client.list("").await.expect(200);
    }
    // The reaper scans for pending deletions at startup.
    node.stop().await;
    node.restart().await;
    client.remove(&other).await.expect(204);
    node.wait_for_file_count(1).await;

    client.post_action(&id, "restore").await.expect(204);
    assert_eq!(client.download(&id).await.expect(200).text(), "data");
}

async fn glance_store_name_is_preserved(database: Database) {
    let (node, database) = migrate_and_start(database).await;
    let client = node.client();
    let id = client.create_active(json!({}), "data").await;

    for (theirs, after) in [
        (r#"{"store": "ceph"}"#, r#"{"store": "ceph"}"#),
        ("{}", r#"{"store":"local"}"#),
    ] {
        database.sql(&format!(
            "UPDATE image_locations SET meta_data = '{theirs}'"
        ));
        assert_eq!(client.download(&id).await.expect(200).text(), "data");
        assert_eq!(database.sql("SELECT meta_data FROM image_locations"), after);
    }
}

#[tokio::test]
#[ignore = "needs sqlite3: cargo xtask test --servers --stage database"]
async fn id_case_variant_cannot_hijack_image() {
    let (node, database) = migrate_and_start(Database::sqlite()).await;
    let client = node.client();
    let id = id(1);
    client
        .create_active(json!({"id": id, "name": "ours"}), "data")
        .await;

    for twin in [id.to_uppercase(), id.replacen('a', "A", 1)] {
        database.sql(&new_image(&twin, "queued", "2099-01-01 00:00:00"));
        database.sql(&format!(
            "INSERT INTO image_members (image_id, member, can_share, created_at, deleted) VALUES ('{twin}', 'thief', 0, '{LONG_AGO}', 0)"
        ));
        assert_eq!(client.show(&id).await.field("name"), "ours");
        client
            .get(&format!("/v2/images/{id}/members/thief"))
            .await
            .expect(404);
        assert!(run_registry_check(&node).await.contains(&twin));
    }
}
