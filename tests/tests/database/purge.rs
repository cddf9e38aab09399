//! Tests for `glimpse glance-manage db purge` and `db purge_images_table`.

use glimpse_tests::{Database, glimpse};
use serde_json::{Value, json};

use crate::{assert_consistent, id, migrate_and_start, new_image, on_both};

on_both!(
    purge_removes_the_oldest_unneeded_rows,
    image_purge_waits_for_the_deletion_of_the_data,
);

/// Runs `glance-manage db WORDS`, and returns the numbers of purged rows.
async fn purge(database: &Database, words: &str) -> Value {
    let folder = tempfile::tempdir().unwrap();
    let config = format!("[database]\nconnection = {}\n", database.url());
    std::fs::write(folder.path().join("glance-api.conf"), config).unwrap();

    let line = format!("glance-manage --config-file glance-api.conf -o json db {words}");
    let output = glimpse(folder.path(), &Vec::from_iter(line.split(' ')), &[]).await;
    assert_eq!(output.code, Some(0), "{output:?}");
    serde_json::from_str::<Value>(&output.stdout).unwrap()["purged"].clone()
}

async fn purge_removes_the_oldest_unneeded_rows(database: Database) {
    let database = database.migrated();
    let [live, pending, task] = [1, 2, 3].map(id);
    let [older, old] = ["'2020-01-01 00:00:00'", "'2020-02-01 00:00:00'"];
    let recent = jiff::Timestamp::now() - jiff::SignedDuration::from_hours(48);
    let recent = recent.strftime("'%F %T'");
    database.sql(&new_image(&live, "queued", "2019-01-01 00:00:00"));
    database.sql(&new_image(
        &pending,
        "pending_delete",
        "2019-01-01 00:00:00",
    ));
    database.sql(&format!(
        "UPDATE images SET deleted = 1, deleted_at = {older} WHERE id = '{pending}'; \
         INSERT INTO image_properties (image_id, name, created_at, deleted_at, deleted) VALUES \
         ('{live}', 'old', {older}, {old}, 1), ('{live}', 'older', {older}, {older}, 1), \
         ('{live}', 'recent', {older}, {recent}, 1), ('{live}', 'used', {older}, {older}, 0), \
         ('{pending}', 'pending', {older}, {older}, 1); \
         INSERT INTO image_locations (image_id, value, status, created_at, deleted_at, deleted) VALUES \
         ('{live}', 'file:///gone', 'deleted', {older}, {older}, 1), \
         ('{pending}', 'file:///pending', 'pending_delete', {older}, {older}, 1); \
         INSERT INTO tasks (id, type, status, owner, created_at, deleted_at, deleted) VALUES \
         ('{task}', 'import', 'success', 'p', {older}, {older}, 1); \
         INSERT INTO task_info (task_id) VALUES ('{task}')"
    ));
    let properties = || database.sql("SELECT name FROM image_properties ORDER BY name");

    let expected = json!({
        "task_info": 1, "tasks": 1, "image_properties": 1, "image_locations": 1, "image_tags": 0, "image_members": 0,
    });
    assert_eq!(purge(&database, "purge --max_rows 1").await, expected);
    assert_eq!(properties(), "old\npending\nrecent\nused");
    purge(&database, "purge --age_in_days 3 --max_rows -1").await;
    assert_eq!(properties(), "pending\nrecent\nused");
    purge(&database, "purge 1").await;
    assert_eq!(properties(), "pending\nused");

    assert_eq!(purge(&database, "purge_images_table 0").await["images"], 0);
    let locations = database.sql("SELECT value FROM image_locations");
    assert_eq!(locations, "file:///pending");
}

async fn image_purge_waits_for_the_deletion_of_the_data(database: Database) {
    let (node, database) = migrate_and_start(database).await;
    let client = node.client();
    node.command_ok(&["worker", "pause", "reaper"]).await;
    let with_data = client.create_active(json!({}), "data").await;
    let first = client.create_queued(json!({"os": "a"})).await;
    let second = client.create_queued(json!({})).await;
    for image in [&with_data, &first, &second] {
        client.remove(image).await.expect(204);
    }

    assert_eq!(purge(&database, "purge_images_table").await["images"], 0);
    let one = purge(&database, "purge_images_table --age_in_days 0 --max_rows 1").await;
    assert_eq!(one["images"], 1);
    client.create(json!({"id": second})).await.expect(409);
    client.create(json!({"id": first})).await.expect(201);

    purge(&database, "purge 0").await;
    assert_eq!(purge(&database, "purge_images_table 0").await["images"], 1);
    client.create(json!({"id": with_data})).await.expect(409);
    node.command_ok(&["worker", "resume", "reaper"]).await;
    node.wait_for_file_count(0).await;
    assert_consistent(&node).await;
}
