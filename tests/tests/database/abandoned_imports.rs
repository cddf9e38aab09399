//! Tests for imports that Glance began and never finished.

use glimpse_tests::{Client, Database, Setup};
use serde_json::json;

use crate::{assert_consistent, id, new_image, on_both};

on_both!(abandoned_import_returns_its_image_to_queued);

const LONG_AGO: &str = "2020-01-01 00:00:00";

/// Adds the rows of an import whose task Glance last updated at `time`. Returns the IDs of the image and the task.
fn add_import(database: &Database, number: u32, time: &str) -> (String, String) {
    let (image, task) = (id(number), id(100 + number));
    let image_row = new_image(&image, "importing", LONG_AGO);
    database.sql(&format!(
        "BEGIN; {image_row} \
         UPDATE images SET disk_format = 'raw', container_format = 'bare' WHERE id = '{image}'; \
         INSERT INTO tasks (id, type, status, owner, image_id, created_at, updated_at, deleted) \
         VALUES ('{task}', 'api_image_import', 'processing', 'p', '{image}', '{LONG_AGO}', '{time}', 0); \
         INSERT INTO task_info (task_id, input, message) VALUES ('{task}', '{{}}', ''); \
         INSERT INTO image_properties (image_id, name, value, created_at, deleted) \
         VALUES ('{image}', 'os_glance_import_task', '{task}', '{LONG_AGO}', 0), \
         ('{image}', 'os_glance_importing_to_stores', 'local', '{LONG_AGO}', 0); COMMIT;"
    ));
    (image, task)
}

async fn assert_imports_again(client: &Client, image: &str) {
    client.stage(image, "data").await.expect(204);
    let request = json!({"method": {"name": "glance-direct"}});
    client.import(image, request).await.expect(202);
    client.wait_for_status(image, "active").await;
    assert_eq!(client.download(image).await.expect(200).text(), "data");
}

async fn abandoned_import_returns_its_image_to_queued(database: Database) {
    let database = database.migrated();
    // A time in the future stands in for a task that Glance keeps updating.
    let later = jiff::Timestamp::now() + jiff::SignedDuration::from_hours(1);
    let (recent, recent_task) = add_import(&database, 1, &later.strftime("%F %T").to_string());
    let (old, old_task) = add_import(&database, 2, LONG_AGO);
    // The time before the node's first start does not count, so the whole period must pass during the test.
    let node = Setup::new()
        .with_database(&database)
        .set("import.lock_timeout", "1s")
        .set("workers.reaper.sweep_interval", "200ms")
        .start()
        .await;
    let client = node.client();

    client.wait_for_status(&old, "queued").await;
    let status = database.sql(&format!("SELECT status FROM tasks WHERE id = '{old_task}'"));
    assert_eq!(status, "failure");
    assert_imports_again(&client, &old).await;

    // Glance may still be working on this one, so only a request ends it.
    assert_eq!(client.show(&recent).await.field("status"), "importing");
    let cancel = format!("/v2/tasks/{recent_task}/actions/cancel");
    client.call("POST", &cancel).send().await.expect(204);
    client.call("POST", &cancel).send().await.expect(409);
    assert_imports_again(&client, &recent).await;
    assert_consistent(&node).await;
}
