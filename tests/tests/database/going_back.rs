//! Tests what a node leaves in the database for Glance, and `glimpse registry unmigrate`.

use glimpse_tests::{Database, MariaDb, Node, Setup, eventually, mock_s3, mock_server};
use serde_json::{Value, json};

use crate::{
    assert_consistent, id, migrate_and_start, migration::run_registry_command, new_image, on_both,
};

on_both!(
    s3_locations_get_keys_only_if_glance_writes_them,
    earlier_s3_locations_get_their_keys,
    keys_that_a_node_wrote_are_no_reason_to_write_more,
    glances_row_still_decides_after_its_store_is_filled_in,
    queued_deletions_are_left_to_the_scrubber,
    scrubber_gets_no_data_that_an_image_uses,
    unfinished_work_is_reported_and_uploads_are_reset,
    files_that_glance_would_not_find_are_reported,
    use_of_the_raw_view_is_reported,
    damaged_records_do_not_prevent_the_removal,
    restarted_node_does_not_undo_the_removal,
);

const KEYS: &str = "access:se/cret@";

/// Runs `unmigrate` without `--yes`, and returns its report.
async fn report(node: &Node) -> Value {
    let output = node.command(&["registry", "unmigrate", "-o", "json"]).await;
    assert_eq!(output.code, Some(2), "{output:?}");
    assert!(!output.stdout.contains("se/cret"), "{output:?}");
    let report: Value = serde_json::from_str(&output.stdout).unwrap();
    assert_eq!(report["removed"], false);
    report
}

async fn unmigrate(node: &Node) -> Value {
    let report = run_registry_command(node, &["unmigrate", "--yes"]).await;
    assert_eq!(report["removed"], true);
    report
}

/// Returns the subjects of one kind of finding, one per line.
fn subjects(report: &Value, kind: &str) -> String {
    let findings = report["findings"].as_array().unwrap().iter();
    let lines: Vec<&str> = findings
        .filter(|finding| finding["kind"] == kind)
        .flat_map(|finding| finding["subjects"].as_array().unwrap())
        .map(|subject| subject.as_str().unwrap())
        .collect();
    lines.join("\n")
}

/// Returns a node's setup with the S3 store `bucket`, and the `host/bucket` of its locations.
async fn with_bucket(database: &Database) -> (Setup, String) {
    let (url, _) = mock_s3().await;
    let store = format!(
        "name = 'bucket'\ntype = 's3'\n\
         s3 = {{endpoint = '{url}', bucket = 'b', access_key = 'access', secret_key = 'se/cret'}}"
    );
    let setup = Setup::new()
        .with_database(database)
        .with_store(store.parse().unwrap())
        .set("api.show_multiple_locations", true);
    (setup, format!("{}/b", url.trim_start_matches("http://")))
}

async fn upload_to_bucket(node: &Node) -> String {
    let client = node.client().with_header("x-image-meta-store", "bucket");
    client.create_active(json!({}), "data").await
}

/// Adds an active image with the rows that Glance writes.
fn add_glance_image(database: &Database, id: &str, url: &str, store: &str) {
    let time = "2020-01-01 00:00:00";
    database.sql(&format!(
        "{} INSERT INTO image_locations (image_id, value, meta_data, status, deleted, created_at) \
         VALUES ('{id}', '{url}', '{{\"store\": \"{store}\"}}', 'active', 0, '{time}')",
        new_image(id, "active", time)
    ));
}

fn urls(database: &Database, id: &str, status: &str) -> String {
    database.sql(&format!(
        "SELECT value FROM image_locations WHERE image_id = '{id}' AND status = '{status}'"
    ))
}

fn status(database: &Database, id: &str) -> String {
    database.sql(&format!("SELECT status FROM images WHERE id = '{id}'"))
}

async fn pause_reaper(node: &Node) {
    node.command_ok(&["worker", "pause", "reaper"]).await;
    eventually("the reaper is paused", async || {
        let workers = node.command_ok(&["worker", "list"]).await;
        (workers.contains("paused") && !workers.contains("pausing")).then_some(())
    })
    .await;
}

async fn s3_locations_get_keys_only_if_glance_writes_them(database: Database) {
    let database = database.migrated();
    let (setup, place) = with_bucket(&database).await;
    let keyed = |id: &str| format!("s3://{KEYS}{place}/{id}");
    let plain = |id: &str| format!("s3://{place}/{id}");
    add_glance_image(&database, &id(1), &keyed(&id(1)), "bucket");
    let mut node = setup.start().await;

    let image = upload_to_bucket(&node).await;
    node.client().tag(&image, "changed").await.expect(204);
    assert_eq!(urls(&database, &image, "active"), keyed(&image));
    let shown = node.client().show(&image).await.json();
    assert_eq!(shown["locations"][0]["url"], plain(&image));
    assert!(!node.complete_log().await.contains("se/cret"));
    assert_consistent(&node).await;

    // The cloud has upgraded to Glance 33.
    node.stop().await;
    add_glance_image(&database, &id(2), &plain(&id(2)), "bucket");
    node.restart().await;
    let image = upload_to_bucket(&node).await;
    assert_eq!(urls(&database, &image, "active"), plain(&image));

    node.stop().await;
    node.configure("registry.s3_keys_in_locations", "always");
    unmigrate(&node).await;
    assert_eq!(urls(&database, &image, "active"), keyed(&image));
}

async fn earlier_s3_locations_get_their_keys(database: Database) {
    let database = database.migrated();
    let (setup, place) = with_bucket(&database).await;
    let mut node = setup.start().await;

    // Nothing shows yet which form Glance needs, so this is the row that release 0.1.2 writes.
    let image = upload_to_bucket(&node).await;
    let before = node.client().show(&image).await.json();
    let plain = format!("s3://{place}/{image}");
    assert_eq!(urls(&database, &image, "active"), plain);
    assert_eq!(subjects(&report(&node).await, "s3_keys_unknown"), image);

    let outdated = format!("s3://old:key@{place}/{}", id(1));
    add_glance_image(&database, &id(1), &outdated, "bucket");
    let found = report(&node).await;
    assert_eq!(subjects(&found, "s3_keys_missing"), image);
    assert_eq!(subjects(&found, "s3_keys_outdated"), id(1));
    assert_eq!(urls(&database, &image, "active"), plain);

    node.stop().await;
    node.restart().await;
    let keyed = format!("s3://{KEYS}{place}/{image}");
    assert_eq!(urls(&database, &image, "active"), keyed);
    assert_eq!(urls(&database, &id(1), "active"), outdated);
    assert_eq!(node.client().show(&image).await.json(), before);
    assert_consistent(&node).await;

    // The scrubber needs the keys too.
    pause_reaper(&node).await;
    node.client().remove(&image).await.expect(204);
    node.stop().await;
    unmigrate(&node).await;
    assert_eq!(urls(&database, &image, "pending_delete"), keyed);
}

async fn keys_that_a_node_wrote_are_no_reason_to_write_more(database: Database) {
    let database = database.migrated();
    let (setup, place) = with_bucket(&database).await;
    let setup = setup.set("registry.s3_keys_in_locations", "always");
    let mut node = setup.start().await;
    let first = upload_to_bucket(&node).await;
    assert!(urls(&database, &first, "active").contains(KEYS));

    node.stop().await;
    node.configure("registry.s3_keys_in_locations", "auto");
    node.restart().await;
    let second = upload_to_bucket(&node).await;
    let plain = format!("s3://{place}/{second}");
    assert_eq!(urls(&database, &second, "active"), plain);
}

async fn glances_row_still_decides_after_its_store_is_filled_in(database: Database) {
    let database = database.migrated();
    let (setup, place) = with_bucket(&database).await;
    let keyed = |id: &str| format!("s3://{KEYS}{place}/{id}");
    add_glance_image(&database, &id(1), &keyed(&id(1)), "bucket");
    database.sql("UPDATE image_locations SET meta_data = '{}'");
    let mut node = setup.start().await;

    eventually("the row has its store's name", async || {
        node.client().show(&id(1)).await.expect(200);
        let metadata = database.sql("SELECT meta_data FROM image_locations");
        metadata.contains("bucket").then_some(())
    })
    .await;

    node.stop().await;
    node.restart().await;
    let image = upload_to_bucket(&node).await;
    assert_eq!(urls(&database, &image, "active"), keyed(&image));
}

async fn queued_deletions_are_left_to_the_scrubber(database: Database) {
    let (mut node, database) = migrate_and_start(database).await;
    let client = node.client();
    let deleted = client.create_active(json!({}), "deleted").await;
    let held = client.create_active(json!({}), "held").await;
    let url = urls(&database, &deleted, "active");
    let hold = format!("/v2/images/{held}/glimpse/v1/hold");
    client.call("POST", &hold).send().await.expect(200);
    pause_reaper(&node).await;
    client.remove(&held).await.expect(204);
    client.remove(&deleted).await.expect(204);

    let found = report(&node).await;
    let queued = subjects(&found, "queued_deletions");
    assert!(
        queued.contains(&deleted) && queued.contains(&held),
        "{found}"
    );
    assert_eq!(subjects(&found, "holds"), held);
    assert_eq!(status(&database, &deleted), "deleted");

    node.stop().await;
    for _ in 0..2 {
        unmigrate(&node).await;
        assert_eq!(status(&database, &deleted), "pending_delete");
        assert_eq!(urls(&database, &deleted, "pending_delete"), url);
    }
    // The held image was deleted first, but its time for the scrubber is the end of the hold.
    let order = database.sql("SELECT id FROM images WHERE deleted = 1 ORDER BY deleted_at");
    assert_eq!(order, format!("{deleted}\n{held}"));
    assert_eq!(node.stored_files().len(), 2);
}

async fn scrubber_gets_no_data_that_an_image_uses(database: Database) {
    let database = database.migrated();
    let setup = Setup::new().with_database(&database);
    let mut node = setup.add_file_store("second").start().await;
    let client = node.client();
    let shared = client.create_active(json!({}), "shared").await;
    let url = urls(&database, &shared, "active");
    add_glance_image(&database, &id(1), &url, "local");
    let moved = client.create_active(json!({}), "moved").await;
    let copy = json!({"method": {"name": "copy-image"}, "stores": ["second"]});
    client.import(&moved, copy).await.expect(202);
    client.wait_for_task(&moved).await;

    pause_reaper(&node).await;
    client.remove(&shared).await.expect(204);
    let path = format!("/v2/stores/local/{moved}");
    client.delete(&path).await.expect(204);
    node.stop().await;

    let leftovers = subjects(&unmigrate(&node).await, "leftovers");
    assert!(leftovers.starts_with(&moved), "{leftovers}");
    assert!(!leftovers.contains(&shared), "{leftovers}");
    let pending = "SELECT COUNT(*) FROM image_locations WHERE status = 'pending_delete'";
    assert_eq!(database.sql(pending), "0");
}

async fn unfinished_work_is_reported_and_uploads_are_reset(database: Database) {
    let database = database.migrated();
    let receiver = mock_server("server: mock", |_, _| (500, String::new())).await;
    let webhook: toml::Table = format!(
        "name = 'billing'\nurl = '{receiver}'\nsecret = 'whsec_{}'",
        "A".repeat(32)
    )
    .parse()
    .unwrap();
    let mut node = Setup::new()
        .with_database(&database)
        .set("workers.reaper.keep_deleted", "1h")
        .set("notifications.webhooks", vec![webhook])
        .set("notifications.uri_filter.allowed_hosts", vec!["127.0.0.1"])
        .set("notifications.uri_filter.allowed_ports", Vec::<i64>::new())
        .start()
        .await;
    let client = node.client();

    let retained = client.create_active(json!({}), "data").await;
    client.remove(&retained).await.expect(204);
    let staged = client.create_queued(json!({})).await;
    client.stage(&staged, "data").await.expect(204);
    let resumable = client.create_queued(json!({})).await;
    let start = client.upload_request(&resumable);
    start
        .header("upload-complete", "?0")
        .send()
        .await
        .expect(201);

    let found = report(&node).await;
    assert!(subjects(&found, "retained_images").starts_with(&retained));
    assert_eq!(subjects(&found, "staged_data"), staged);
    assert_eq!(subjects(&found, "uploads"), resumable);
    assert!(subjects(&found, "notifications").ends_with(" for billing"));

    node.stop().await;
    node.configure("workers.reaper.keep_deleted", "36500d");
    let found = report(&node).await;
    assert!(subjects(&found, "retained_images").contains("no period is set"));
    assert_eq!(status(&database, &resumable), "saving");
    let deletion = format!("SELECT status, deleted_at FROM images WHERE id = '{retained}'");
    let before = database.sql(&deletion);
    unmigrate(&node).await;
    assert_eq!(status(&database, &resumable), "queued");
    assert_eq!(status(&database, &staged), "uploading");
    assert_eq!(database.sql(&deletion), before);
}

async fn files_that_glance_would_not_find_are_reported(database: Database) {
    let (mut node, database) = migrate_and_start(database).await;
    node.client().create_active(json!({}), "data").await;
    assert_eq!(report(&node).await["findings"], json!([]));
    node.stop().await;

    let absent = node.store_dir().join(id(1));
    let inside = node.data_dir().join(id(2));
    std::fs::write(&inside, "data").unwrap();
    for (image, file) in [(id(1), absent), (id(2), inside)] {
        let url = format!("file://{}", file.display());
        add_glance_image(&database, &image, &url, "local");
    }

    let url = format!("file://{}", node.store_dir().join(id(3)).display());
    add_glance_image(&database, &id(3), &url, "local");
    let set = "status = 'pending_delete', deleted = 1, deleted_at = created_at";
    database.sql(&format!(
        "UPDATE image_locations SET {set} WHERE image_id = '{0}'; UPDATE images SET {set} WHERE id = '{0}'",
        id(3)
    ));

    let found = report(&node).await;
    assert!(subjects(&found, "files_elsewhere").starts_with(&id(1)));
    assert!(subjects(&found, "files_elsewhere").ends_with(&format!("{url} (deleted)")));
    assert!(subjects(&found, "files_in_data_dir").starts_with(&id(2)));
    let text = node.command_ok(&["registry", "unmigrate", "--yes"]).await;
    assert!(text.contains(&id(1)), "{text}");
    assert!(text.ends_with("\nremoved  true\n"), "{text}");
}

async fn use_of_the_raw_view_is_reported(database: Database) {
    let (node, _database) = migrate_and_start(database).await;
    let image = node.client().create_active(json!({}), "data").await;
    assert_eq!(subjects(&report(&node).await, "raw_view"), "");

    let path = format!("/v2/images/{image}/locations");
    node.raw_view_client().get(&path).await.expect(200);
    let found = report(&node).await;
    assert_eq!(
        subjects(&found, "raw_view"),
        "cinder-volume: glance_api_servers\nnova-compute: [glance] endpoint_override"
    );
    assert_eq!(subjects(&found, "raw_copies"), "");
}

async fn damaged_records_do_not_prevent_the_removal(database: Database) {
    let (mut node, database) = migrate_and_start(database).await;
    node.client().create_queued(json!({})).await;
    node.stop().await;
    database.sql("UPDATE glimpse_records SET record = 'damaged'");

    assert_ne!(subjects(&unmigrate(&node).await, "unchecked"), "");
    database.sql_error("SELECT 1 FROM glimpse_records");
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn removal_changes_nothing_unless_it_can_drop_the_triggers() {
    let server = MariaDb::start("log-bin = binlog\nserver-id = 1");
    let database = server.create_database();
    let allow = "SET GLOBAL log_bin_trust_function_creators = 1";
    let forbid = "SET GLOBAL log_bin_trust_function_creators = 0";
    database.sql(allow);
    let (mut node, database) = migrate_and_start(database).await;
    database.sql(forbid);
    let image = node.client().create_active(json!({}), "data").await;
    pause_reaper(&node).await;
    node.client().remove(&image).await.expect(204);
    node.stop().await;

    // An upgrade of Glimpse needs no permission while the triggers exist.
    node.command_ok(&["registry", "migrate"]).await;
    assert!(subjects(&report(&node).await, "triggers").contains(allow));
    let refused = node.command(&["registry", "unmigrate", "--yes"]).await;
    assert_eq!(refused.code, Some(1), "{refused:?}");
    assert!(refused.stderr.contains(allow), "{refused:?}");
    assert_eq!(status(&database, &image), "deleted");
    assert_consistent(&node).await;

    database.sql(allow);
    unmigrate(&node).await;
    let remains = "SHOW TRIGGERS; SHOW TABLES LIKE 'glimpse%'";
    assert_eq!(database.sql(remains), "");
    database.sql(forbid);
    unmigrate(&node).await;
}

async fn restarted_node_does_not_undo_the_removal(database: Database) {
    let (mut node, database) = migrate_and_start(database).await;
    node.client().create_active(json!({}), "data").await;
    node.stop().await;
    unmigrate(&node).await;

    node.spawn();

    assert_eq!(node.wait_for_exit().await.code(), Some(1));
    node.wait_for_log("run `glimpse registry migrate`").await;
    let error = database.sql_error("SELECT 1 FROM glimpse_head");
    assert!(error.contains("glimpse_head"), "{error}");
}
