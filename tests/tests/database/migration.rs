//! Tests for migrating from a database to the replicated registry and back, and for other operations on a whole
//! registry.

use glimpse_tests::{Client, Database, Node, Output, Setup, command, eventually, free_port};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, BufReader};

use crate::{
    assert_consistent, id, migrate_and_start, new_image, on_both, run_registry_check,
    sql_fault_proxy::SqlFaultProxy, wait_for_readiness,
};

on_both!(
    round_trip_migration_preserves_all_records,
    closed_database_can_be_reopened,
    database_stays_closed_while_its_importer_runs,
    one_concurrent_import_wins,
    backups_restore_across_backends,
    compare_reports_differences_without_values,
    compare_skips_no_row_at_page_boundaries,
    compare_finds_missing_rows_at_page_boundaries,
    invalid_rows_block_cutover_until_accepted,
    export_rejects_database_of_another_registry,
);

const NAMESPACES: &str = "/v2/metadefs/namespaces";

/// Runs a `glimpse registry` command that must succeed, and returns its JSON output.
pub(crate) async fn run_registry_command(node: &Node, args: &[&str]) -> Value {
    let output = node
        .command(&[&["registry", "-o", "json"], args].concat())
        .await;
    assert_eq!(output.code, Some(0), "{args:?}: {output:?}");
    serde_json::from_str(&output.stdout).unwrap_or_default()
}

/// Runs a `glimpse registry` command that must fail with `expected_text` in its error message.
async fn assert_command_fails(node: &Node, args: &[&str], expected_text: &str) -> Output {
    let output = node.command(&[&["registry"], args].concat()).await;
    assert!(
        output.code == Some(1) && output.stderr.contains(expected_text),
        "{args:?}: {output:?}"
    );
    output
}

pub(crate) async fn assert_equal(node: &Node, a: &str, b: &str) {
    assert_eq!(
        run_registry_command(node, &["compare", a, b]).await,
        json!({"differences": []})
    );
}

/// Returns the configuration for a node that shares the store of `node`.
fn sharing_store_of(node: &Node) -> Setup {
    Setup::new().set_store_key("path", node.store_dir().to_str().unwrap())
}

async fn assert_closed(node: &Node, expected_text: &str) {
    node.client().create(json!({})).await.expect(503);
    node.client().list("").await.expect(503);
    let ready = node.admin().get("/ready").await.expect(503).text();
    assert!(ready.contains(expected_text), "{ready}");
}

/// Creates one record of every kind. Returns the IDs of an image with data and of a deleted image.
async fn populate_registry(client: &Client, name: &str) -> [String; 2] {
    let kept = client
        .create_active(json!({"os": "\u{e4}", "tags": ["a", "b"]}), "data")
        .await;
    client.share(&kept, "other").await.expect(200);
    let imported = client.create_queued(json!({})).await;
    client.stage(&imported, "imported").await.expect(204);
    (client
        .import(&imported, json!({"method": {"name": "glance-direct"}}))
        .await)
        .expect(202);
    client.wait_for_task(&imported).await;
    let gone = client.create_queued(json!({})).await;
    client.remove(&gone).await.expect(204);
    let namespace = json!({
        "namespace": name, "tags": [{"name": "t"}], "properties": {"p": {"type": "string", "title": "t"}},
        "objects": [{"name": "o"}], "resource_type_associations": [{"name": format!("OS::{name}")}],
    });
    client.post(NAMESPACES, namespace).await.expect(201);
    [kept, gone]
}

/// Returns everything that a client can read, including the images' `ETag`s.
async fn readable_state(client: &Client) -> Vec<Value> {
    let mut paths =
        Vec::from(["/v2/images", "/v2/tasks", "/v2/metadefs/resource_types"].map(str::to_owned));
    for id in client.list_all("").await {
        paths.extend(["", "/members", "/tasks"].map(|part| format!("/v2/images/{id}{part}")));
    }
    let namespaces = client.get(NAMESPACES).await.json()["namespaces"].take();
    paths.extend(
        namespaces
            .as_array()
            .unwrap()
            .iter()
            .map(|namespace| namespace["self"].as_str().unwrap().to_owned()),
    );
    let mut all = Vec::new();
    for path in paths {
        let response = client.get(&path).await;
        assert!(matches!(response.status, 200 | 403), "{}", response.text());
        let tag = match response.header("etag") {
            Some(tag) if response.json()["id"].is_string() => Some(tag),
            _ => None,
        };
        all.push(json!([response.json(), tag]));
    }
    all
}

const CACHED: &str = "SELECT image_id, hits, size, node_reference_url FROM cached_images JOIN node_reference USING (node_reference_id)";

/// Asserts that the database is fenced, so that Glance's next write would fail.
fn assert_fenced(database: &Database) {
    let output = database.sql_error(&new_image(&id(9), "queued", "2020-01-01 00:00:00"));
    assert!(output.contains("registry has moved"), "{output}");
}

async fn round_trip_migration_preserves_all_records(database: Database) {
    let (mut old, database) = migrate_and_start(database).await;
    let [kept, gone] = populate_registry(&old.client(), "A").await;
    database.sql(&format!(
        "INSERT INTO node_reference (node_reference_id, node_reference_url) VALUES (1, 'http://worker'); \
         INSERT INTO cached_images (image_id, last_accessed, last_modified, size, hits, node_reference_id) \
         VALUES ('{kept}', '2020-01-01 00:00:00', '2020-01-01 00:00:00', 4, 7, 1);"
    ));
    let mut new = sharing_store_of(&old).prepare();
    let url = database.url();

    let seen = run_registry_command(&new, &["import", "--from", &url, "--dry-run"]).await;
    assert_eq!(
        [
            &seen["carried"]["images"],
            &seen["carried"]["deleted_images"]
        ],
        [2, 1]
    );
    assert!(!new.data_dir().exists());
    let copied = run_registry_command(&new, &["import", "--from", &url]).await;
    assert!(copied["next"].as_str().unwrap().contains("STOP GLANCE NOW"));
    new.spawn();
    new.wait_for_log("waiting for").await;
    old.client().tag(&kept, "late").await.expect(204);
    database.sql(&new_image(&id(1), "queued", "2020-01-01 00:00:00"));
    let before = readable_state(&old.client()).await;
    run_registry_command(&new, &["import", "--from", &url, "--cut-over"]).await;
    wait_for_readiness(&new, 200).await;

    assert_closed(&old, "has moved").await;
    assert_command_fails(&old, &["backup", "stale"], "has moved").await;
    assert!(run_registry_check(&old).await.contains("it is closed"));
    assert_fenced(&database);
    assert_equal(&new, "this", &url).await;
    assert_consistent(&new).await;
    let client = new.client();
    assert_eq!(readable_state(&client).await, before);
    assert_eq!(client.download(&kept).await.expect(200).text(), "data");
    client.create(json!({"id": gone})).await.expect(409);
    assert_command_fails(
        &sharing_store_of(&old).prepare(),
        &["import", "--from", &url],
        "closed by a different operation",
    )
    .await;

    // Rename a namespace and give its old name to a new one.
    (client
        .put(&format!("{NAMESPACES}/A"), json!({"namespace": "B"}))
        .await)
        .expect(200);
    let [second, _] = populate_registry(&client, "A").await;
    client.remove(&id(1)).await.expect(204);
    let rows = || {
        database.sql("SELECT id, status FROM images ORDER BY 1; SELECT version FROM glimpse_head")
    };
    let untouched = rows();
    run_registry_command(&new, &["export", "--to", &url, "--dry-run"]).await;
    assert_eq!(rows(), untouched);
    assert_eq!(
        run_registry_command(&new, &["export", "--to", &url]).await["cut_over"],
        false
    );
    assert_ne!(rows(), untouched);
    assert_closed(&old, "has not ended").await;
    assert_command_fails(&old, &["reopen", "--yes"], "only part of the registry").await;
    assert_fenced(&database);
    client.tag(&second, "late").await.expect(204);
    let before = readable_state(&client).await;
    for _ in 0..2 {
        assert_eq!(
            run_registry_command(&new, &["export", "--to", &url, "--cut-over"]).await["cut_over"],
            true
        );
    }

    assert_closed(&new, "has moved").await;
    assert_command_fails(&new, &["backup", "stale"], "has moved").await;
    assert!(run_registry_check(&new).await.contains("it is closed"));
    assert_equal(&new, &url, "this").await;
    assert_eq!(readable_state(&old.client()).await, before);
    assert_eq!(
        old.client().download(&second).await.expect(200).text(),
        "data"
    );
    assert_consistent(&old).await;
    let elsewhere = Database::sqlite();
    assert_command_fails(&new, &["export", "--to", &elsewhere.url()], "has moved").await;
    new.kill();
    new.restart_until(503).await;
    assert_closed(&new, "has moved").await;

    // Act as if the move back had been a mistake.
    old.stop().await;
    database.sql(&new_image(&id(9), "queued", "2020-01-01 00:00:00"));
    run_registry_command(&new, &["reopen", "--yes"]).await;
    assert_command_fails(&new, &["export", "--to", &url], "the database is in use").await;
    let empty = if database.kind() == "mysql" {
        Database::mysql()
    } else {
        elsewhere
    };
    run_registry_command(&new, &["export", "--to", &empty.url(), "--cut-over"]).await;
    assert_eq!(empty.sql(CACHED), format!("{kept}|7|4|http://worker"));
    assert_equal(&new, "this", &empty.url()).await;
    new.stop().await;
    new.configure("registry.type", empty.kind());
    new.configure("registry.url", empty.url());
    new.restart().await;
    assert_eq!(readable_state(&new.client()).await, before);
    new.client().tag(&kept, "goes on").await.expect(204);
    assert_consistent(&new).await;
}

async fn closed_database_can_be_reopened(database: Database) {
    let (old, database) = migrate_and_start(database).await;
    let kept = old.client().create_active(json!({}), "data").await;
    let import = ["import", "--from", &database.url(), "--cut-over"];
    let foreseen = run_registry_command(
        &Setup::new().prepare(),
        &[&import[..3], &["--dry-run"]].concat(),
    )
    .await;
    assert!(
        foreseen["flaws"]
            .to_string()
            .contains("none of the store's files"),
        "{foreseen}"
    );
    let elsewhere =
        assert_command_fails(&Setup::new().prepare(), &import, "--accept-problems").await;
    assert!(
        elsewhere.stdout.contains("none of the store's files"),
        "{elsewhere:?}"
    );
    let mut new = sharing_store_of(&old).prepare();
    run_registry_command(&new, &import).await;
    assert_closed(&old, "has moved").await;
    assert_command_fails(
        &new,
        &["import", "--from", &database.url()],
        "an existing replicated registry",
    )
    .await;
    // The node must not abandon its replicated log for a database that is closed.
    new.configure("registry.type", database.kind());
    new.configure("registry.url", database.url());
    new.spawn();
    assert_eq!(new.wait_for_exit().await.code(), Some(1));
    new.wait_for_log("data directory of a replicated registry")
        .await;

    run_registry_command(&old, &["reopen", "--yes"]).await;

    old.client().tag(&kept, "again").await.expect(204);
    database.sql(&new_image(&id(1), "queued", "2020-01-01 00:00:00"));
    assert_eq!(old.client().list_all("").await.len(), 2);
    wait_for_readiness(&old, 200).await;
}

async fn database_stays_closed_while_its_importer_runs(database: Database) {
    let (old, database) = migrate_and_start(database).await;
    let mut new = sharing_store_of(&old)
        .set("node.name", "importer")
        .set("cluster.listen", format!("127.0.0.1:{}", free_port()))
        .prepare();
    run_registry_command(&new, &["import", "--from", &database.url(), "--cut-over"]).await;
    new.restart().await;

    assert_command_fails(&old, &["reopen", "--yes"], "is still running").await;
    assert_closed(&old, "has moved").await;
    assert_fenced(&database);

    new.stop().await;
    run_registry_command(&old, &["reopen", "--yes"]).await;
    wait_for_readiness(&old, 200).await;
}

async fn one_concurrent_import_wins(database: Database) {
    let database = database.migrated();
    let nodes = [Setup::new().prepare(), Setup::new().prepare()];
    let url = database.url();
    for node in &nodes {
        run_registry_command(node, &["import", "--from", &url]).await;
    }
    let args = ["registry", "import", "--from", &url, "--cut-over"];

    let (one, other) = tokio::join!(nodes[0].command(&args), nodes[1].command(&args));

    let mut codes = [one.code, other.code];
    codes.sort();
    assert_eq!(codes, [Some(0), Some(1)], "{one:?} {other:?}");
}

async fn backups_restore_across_backends(database: Database) {
    let mut first = Node::start().await;
    let [kept, _] = populate_registry(&first.client(), "A").await;
    let before = readable_state(&first.client()).await;
    let file = first.folder().join("one");
    let file = file.to_str().unwrap();
    assert_eq!(
        run_registry_command(&first, &["backup", file]).await["images"],
        2
    );
    assert_command_fails(&first, &["backup", file], "already exists").await;
    assert_eq!(run_registry_command(&first, &["stats"]).await["tasks"], 1);
    assert_equal(&first, "this", file).await;
    first.stop().await;
    assert_command_fails(&first, &["check"], "no node is running").await;

    let mut second = sharing_store_of(&first).with_database(&database).prepare();
    run_registry_command(&second, &["restore", file]).await;
    assert_equal(&second, file, "this").await;
    assert_command_fails(
        &Setup::new().with_database(&database).prepare(),
        &["restore", file],
        "the database is in use",
    )
    .await;
    second.restart().await;
    assert_eq!(readable_state(&second.client()).await, before);
    assert_eq!(
        second.client().download(&kept).await.expect(200).text(),
        "data"
    );
    second.stop().await;
    // Make a change that no node has seen.
    database.sql(&format!(
        "UPDATE images SET name = 'theirs' WHERE id = '{kept}'"
    ));
    let file = format!("{file}.2");
    run_registry_command(&second, &["backup", &file]).await;

    let mut third = sharing_store_of(&first).prepare();
    run_registry_command(&third, &["restore", &file]).await;
    third.restart().await;
    assert_equal(&third, "this", &database.url()).await;
    assert_eq!(third.client().show(&kept).await.json()["name"], "theirs");
    assert_eq!(
        third.client().download(&kept).await.expect(200).text(),
        "data"
    );
    assert_consistent(&third).await;
}

async fn compare_reports_differences_without_values(database: Database) {
    let (node, database) = migrate_and_start(database).await;
    let [kept, gone] = populate_registry(&node.client(), "A").await;
    run_registry_command(&node, &["backup", "before"]).await;
    database.sql(&format!(
        "UPDATE image_properties SET value = 'secret' WHERE name = 'os'; UPDATE image_members SET status = 'accepted'; \
         DELETE FROM images WHERE id = '{gone}'; UPDATE tasks SET status = 'failure'; DELETE FROM metadef_tags; {}",
        new_image(&id(1), "queued", "2020-01-01 00:00:00")
    ));
    run_registry_command(&node, &["backup", "after"]).await;
    let expected = [
        format!("image/{kept}: differs in members, properties"),
        format!("image/{gone}: only in A"),
        format!("image/{}: only in B", id(1)),
        "namespace/A: differs".to_owned(),
    ];

    for (other, count) in [(&*database.url(), 5), ("after", 4)] {
        let output = node
            .command(&["registry", "compare", "before", other])
            .await;
        let message = &output.stdout;
        assert!(
            expected
                .iter()
                .all(|line| message.lines().any(|printed| printed == line)),
            "{output:?}"
        );
        assert!(
            message.ends_with(&format!("{count} differences\n")) && !message.contains("secret"),
            "{output:?}"
        );
        assert_eq!(output.code, Some(1));
    }
}

async fn compare_skips_no_row_at_page_boundaries(database: Database) {
    let database = database.migrated();
    let node = Setup::new()
        .with_database(&database)
        .set("registry.page", 3)
        .start()
        .await;
    let mut expected = vec![r#"images, id """#.to_owned()];
    for _ in 0..10 {
        let id = node
            .client()
            .create_queued(json!({"os": "a", "tags": ["t"]}))
            .await;
        expected.push(format!("image/{id}: differs in tags, properties"));
    }
    run_registry_command(&node, &["backup", "before"]).await;

    database.sql("UPDATE image_properties SET value = 'b'; UPDATE image_tags SET value = 'u'");
    database.sql(&new_image("", "queued", "2020-01-01 00:00:00"));
    // SQLite treats these IDs as blobs, which sort after all text.
    for bytes in ["X'2d'", "X'2e'", "X'2f'", "X'7a'"] {
        database.sql(&new_image("odd", "queued", "2020-01-01 00:00:00").replace("'odd'", bytes));
    }
    // MySQL sorts this ID before the empty string.
    database.sql(&new_image("\t", "queued", "2020-01-01 00:00:00"));
    expected.push(r#"images, id "\t""#.to_owned());

    let output = node
        .command(&["registry", "compare", "before", "this"])
        .await
        .stdout;
    assert!(
        expected.iter().all(|text| output.contains(text)),
        "{output}"
    );
}

async fn invalid_rows_block_cutover_until_accepted(database: Database) {
    let mut node = Setup::new().prepare();
    let url = database.url();
    assert_command_fails(&node, &["import", "--from", &url], "the database").await;
    let database = database.migrated();
    run_registry_command(
        &Setup::new().with_database(&database).prepare(),
        &["unmigrate", "--yes"],
    )
    .await;
    database.sql(&new_image(&id(1), "odd", "2020-01-01 00:00:00"));
    let seen = run_registry_command(&node, &["import", "--from", &url, "--dry-run"]).await;
    assert!(
        seen["flaws"][0].as_str().unwrap().contains(&id(1)),
        "{seen}"
    );
    database.sql_error("SELECT * FROM glimpse_head");

    let output = assert_command_fails(
        &node,
        &["import", "--from", &url, "--cut-over"],
        "--accept-problems",
    )
    .await;
    assert!(output.stdout.contains(&id(1)), "{output:?}");
    database.sql(&new_image(&id(2), "queued", "2020-01-01 00:00:00"));
    run_registry_command(
        &node,
        &["import", "--from", &url, "--cut-over", "--accept-problems"],
    )
    .await;

    node.restart().await;
    assert_eq!(run_registry_command(&node, &["stats"]).await["images"], 2);
    let compared = node.command(&["registry", "compare", "this", &url]).await;
    assert!(compared.stdout.contains("is invalid: "), "{compared:?}");
    assert_consistent(&node).await;
}

async fn export_rejects_database_of_another_registry(database: Database) {
    let node = Node::start().await;
    let (mut other, database) = migrate_and_start(database).await;
    let theirs = other.client().create_queued(json!({})).await;
    let export = ["export", "--to", &database.url(), "--cut-over"];

    assert_command_fails(&node, &export, "another cluster").await;
    other.stop().await;
    run_registry_command(&other, &["unmigrate", "--yes"]).await;
    assert_command_fails(&node, &export, "was not imported from it").await;

    assert_eq!(database.sql("SELECT id FROM images"), theirs);
    database.sql_error("SELECT * FROM glimpse_head");
    node.client().create_queued(json!({})).await;
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn export_reports_records_rejected_by_database() {
    let node = Node::start().await;
    let database = Database::mysql();
    let client = node.client();
    let export = ["export", "--to", &database.url(), "--cut-over"];
    client.create_queued(json!({})).await;
    let twins = client.create_queued(json!({"key": "a", "KEY": "b"})).await;
    client.create_queued(json!({})).await;

    let output = assert_command_fails(&node, &export, "rejected these records").await;

    run_registry_command(&node, &["backup", "twins"]).await;
    let file = node.folder().join("twins");
    let other = Database::mysql();
    let restore = ["restore", file.to_str().unwrap()];
    assert_command_fails(
        &Setup::new().with_database(&other).prepare(),
        &restore,
        "must be recreated",
    )
    .await;
    assert_command_fails(
        &node,
        &["export", "--to", &other.url()],
        "unfinished export or restore",
    )
    .await;
    assert!(
        output.stdout.starts_with(&format!("image/{twins}: "))
            && output.stdout.ends_with("\n1 findings\n"),
        "{output:?}"
    );
    (client
        .patch(&twins, json!([{"op": "remove", "path": "/KEY"}]))
        .await)
        .expect(200);
    assert_eq!(
        run_registry_command(&node, &export).await["records_written"],
        1
    );
    assert_eq!(database.sql("SELECT COUNT(*) FROM images"), "3");
}

async fn compare_finds_missing_rows_at_page_boundaries(database: Database) {
    let database = database.migrated();
    let node = Setup::new()
        .with_database(&database)
        .set("registry.page", 2)
        .start()
        .await;
    let mut ids = Vec::new();
    for _ in 0..12 {
        ids.push(node.client().create_queued(json!({})).await);
    }
    ids.sort();
    run_registry_command(&node, &["backup", "before"]).await;

    // Delete the first row, a row in the middle of a page, a run of rows longer than a page, and the last row.
    let removed = [0, 2, 4, 5, 6, 11];
    for place in removed {
        database.sql(&format!("DELETE FROM images WHERE id = '{}'", ids[place]));
    }

    let compared = node.command(&["registry", "compare", "before", "this"]);
    let output = compared.await.stdout;
    for (place, id) in ids.iter().enumerate() {
        let reports = output.matches(&format!("image/{id}: only in")).count();
        assert_eq!(reports, usize::from(removed.contains(&place)), "{output}");
    }
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn killed_registry_import_resumes() {
    let database = Database::mysql();
    let secrets = tempfile::tempdir().unwrap();
    let [key, password] = ["a key of 16 byte", "imagepass"].map(|secret| {
        let file = secrets.path().join(secret.len().to_string());
        std::fs::write(&file, secret).unwrap();
        file.to_str().unwrap().to_owned()
    });
    let mut old = Setup::new()
        .with_database(&database)
        .set("registry.encryption_key_file", &*key)
        .prepare();
    run_registry_command(&old, &["migrate"]).await;
    old.restart().await;
    let kept = old.client().create_active(json!({}), "data").await;
    old.stop().await;
    database.sql(
        "INSERT INTO images (id, status, created_at, deleted, min_disk, min_ram, visibility) \
         SELECT UUID(), 'queued', '2024-01-01', 0, 0, 0, 'public' FROM seq_1_to_300",
    );
    let proxy = SqlFaultProxy::start(database.ports()[0]).await;
    let url = database.url_at(proxy.port).replace(":imagepass", "");
    let import = [
        "import",
        "--from",
        &url,
        "--password-file",
        &password,
        "--encryption-key-file",
        &key,
    ];
    let mut new = sharing_store_of(&old).set("registry.page", 1).prepare();
    assert_command_fails(&new, &import[..3], "--password-file").await;
    assert_command_fails(&new, &import[..5], "a different key").await;
    let mut messages = proxy.message_count();
    let mut more_messages =
        || proxy.message_count() - std::mem::replace(&mut messages, proxy.message_count());

    let args = [&["registry", "--config", "glimpse.toml"], &import[..]].concat();
    database.sql("CREATE TRIGGER slowly AFTER DELETE ON glimpse_inbox FOR EACH ROW DO SLEEP(0.03)");
    let mut killed = command(new.folder(), &args, &[]).spawn().unwrap();
    let mut output = BufReader::new(killed.stderr.take().unwrap()).lines();
    while !output
        .next_line()
        .await
        .unwrap()
        .expect("progress")
        .ends_with(" images loaded")
    {}
    killed.kill().await.unwrap();
    let taken_over =
        || database.sql("SELECT name, version FROM glimpse_records WHERE name LIKE 'image/%'");
    let before = taken_over();
    assert!((2..301).contains(&before.lines().count()), "{before}");
    database.sql("DROP TRIGGER slowly");
    run_registry_command(&new, &import).await;
    let whole = more_messages();
    run_registry_command(&new, &[&import[..], &["--cut-over"]].concat()).await;

    let after = taken_over();
    let rest = more_messages();
    assert!(
        before
            .lines()
            .all(|line| after.lines().any(|proxy| proxy == line))
    );
    assert!(rest < whole / 4, "{rest} after {whole}");
    new.restart().await;
    assert_eq!(new.client().list_all("").await.len(), 301);
    assert_eq!(
        new.client().download(&kept).await.expect(200).text(),
        "data"
    );
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn local_data_stays_reachable_after_cluster_migration() {
    let database = Database::mysql().migrated();
    let ports = [(); 3].map(|()| free_port());
    let mut nodes = Vec::new();
    let mut ids = Vec::new();
    let url = database.url();
    for (number, port) in ports.iter().enumerate() {
        let setup = Setup::new()
            .with_database(&database)
            .set("node.name", format!("node-{number}"));
        let node = setup
            .set("cluster.copies", 1)
            .set("cluster.listen", format!("127.0.0.1:{port}"))
            .start()
            .await;
        ids.push(node.client().create_active(json!({}), "data").await);
        nodes.push(node);
    }
    let rehome = async |node: &mut Node, kind: &str, url: &str| {
        node.stop().await;
        node.configure("registry.type", kind);
        node.configure("registry.url", url);
    };
    let all_serve_all = async |nodes: &[Node], ids: &mut Vec<String>| {
        for node in nodes {
            ids.push(node.client().create_active(json!({}), "data").await);
        }
        for (node, id) in nodes
            .iter()
            .flat_map(|node| ids.iter().map(move |id| (node, id)))
        {
            eventually("the data", async || {
                (node.client().download(id).await.text() == "data").then_some(())
            })
            .await;
        }
    };

    let staged = nodes[1].client().create_queued(json!({})).await;
    nodes[1].client().stage(&staged, "data").await.expect(204);
    let import = ["import", "--from", &url, "--cut-over"];
    assert_command_fails(&Setup::new().prepare(), &import, "cluster.listen").await;
    let member = format!("127.0.0.1:{}", free_port());
    let namesake = Setup::new()
        .set("node.name", "node-0")
        .set("cluster.listen", &*member);
    assert_command_fails(&namesake.prepare(), &import, "a different node.name").await;
    let mut new = Setup::new()
        .set("node.name", "new")
        .set("cluster.copies", 1)
        .set("cluster.listen", &*member)
        .prepare();
    run_registry_command(&new, &import).await;
    new.restart().await;
    // The data is reachable even before the other nodes have joined.
    for id in &ids {
        eventually("the data", async || {
            (new.client().download(id).await.text() == "data").then_some(())
        })
        .await;
    }
    let join = async |node: &mut Node, through: &str| {
        rehome(node, "replicated", "").await;
        node.command_ok(&["cluster", "join", through]).await;
        node.restart().await;
    };
    for node in &mut nodes {
        join(node, &format!("new@{member}")).await;
    }
    (new.client()
        .import(&staged, json!({"method": {"name": "glance-direct"}}))
        .await)
        .expect(202);
    new.client().wait_for_status(&staged, "active").await;
    nodes.push(new);
    all_serve_all(&nodes, &mut ids).await;
    nodes[2].kill();
    nodes[2].restart().await;

    run_registry_command(&nodes[1], &["export", "--to", &url, "--cut-over"]).await;
    for node in &nodes {
        assert_closed(node, "has moved").await;
    }
    for node in &mut nodes {
        rehome(node, "mysql", &url).await;
        node.restart().await;
    }
    all_serve_all(&nodes, &mut ids).await;
    assert_consistent(&nodes[0]).await;

    // Repeat the migration, with one of the existing nodes as the first member.
    rehome(&mut nodes[0], "replicated", "").await;
    run_registry_command(&nodes[0], &import).await;
    nodes[0].restart().await;
    for node in &mut nodes[1..] {
        join(node, &format!("node-0@127.0.0.1:{}", ports[0])).await;
    }
    all_serve_all(&nodes, &mut ids).await;
}
