//! Tests that a command reports the true result of an import if the server does not show its task or its stores.

use std::sync::atomic::{AtomicBool, Ordering};

use glimpse_tests::mock_server;
use serde_json::{Value, json};

use super::ImageCli;

const ID: &str = "aaaaaaaa-0000-4000-8000-000000000001";

/// Starts a server with one image. Once an import is requested, the image has the record `after` and these `tasks`.
async fn start_server(mut before: Value, mut after: Value, tasks: Value) -> String {
    before["id"] = json!(ID);
    after["id"] = json!(ID);
    let is_imported = AtomicBool::new(false);
    mock_server("server: mock", move |method, target| {
        if method == "POST" {
            is_imported.store(true, Ordering::SeqCst);
            return (202, String::new());
        }
        match (
            target.ends_with("/tasks"),
            is_imported.load(Ordering::SeqCst),
        ) {
            (true, false) => (200, json!({"tasks": []}).to_string()),
            (true, true) => (200, json!({"tasks": tasks}).to_string()),
            (false, false) => (200, before.to_string()),
            (false, true) => (200, after.to_string()),
        }
    })
    .await
}

#[tokio::test]
async fn import_without_a_visible_task_takes_its_result_from_the_record() {
    let cli = ImageCli::new().await;
    for (after, code, text) in [
        (json!({"status": "active"}), 0, "active"),
        (json!({"status": "queued"}), 1, "the image is queued"),
        (
            json!({"status": "active", "stores": "a", "os_glance_failed_import": "b"}),
            1,
            "store b failed",
        ),
    ] {
        let url = start_server(json!({"status": "uploading"}), after, json!([])).await;
        let output = cli.run_at(&url, &["image", "import", ID, "--wait"]).await;
        output.assert_printed(code, text);
    }
}

#[tokio::test]
async fn only_the_task_confirms_a_copy_if_the_server_shows_no_stores() {
    let cli = ImageCli::new().await;
    let record = json!({"status": "active"});
    for (tasks, code) in [
        (json!([{"id": "1", "status": "success"}]), 0),
        (json!([]), 1),
    ] {
        let url = start_server(record.clone(), record.clone(), tasks).await;
        let output = cli.run_at(&url, &["image", "copy", ID, "--to", "b"]).await;
        assert_eq!(output.code, Some(code), "{output:?}");
    }
}
