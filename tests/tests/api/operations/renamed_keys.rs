//! Tests that a node still accepts the old names of renamed configuration keys.

use glimpse_tests::{Node, Setup, glimpse};
use serde_json::{Value, json};

/// Runs a command with the node's configuration file as it is on disk, and returns its JSON output.
async fn command_json(node: &Node, command: &str) -> Value {
    let args = [command, "--config", "glimpse.toml", "-o", "json"];
    let output = glimpse(node.folder(), &args, &[]).await;
    assert_eq!(output.code, Some(0), "{output:?}");
    serde_json::from_str(&output.stdout).unwrap()
}

#[tokio::test]
async fn old_config_key_names_still_work() {
    let mut node = Setup::new()
        .set("limits.turn_timeout", "7s")
        .set("cache.accounts", 77)
        .start()
        .await;
    node.configure("limits.turn_timeout", "8s");
    node.configure("cache.accounts", 78);
    node.write_config_file();
    let reloaded = command_json(&node, "reload").await;
    assert_eq!(reloaded["applied"], json!(["limits.queue_timeout"]));
    assert_eq!(reloaded["restart"], json!(["cache.max_image_stats"]));
    assert!(!node.log().contains("turn_timeout"), "{}", node.log());

    // The JSON output keeps the released field next to the new one.
    let checked = command_json(&node, "check").await;
    assert_eq!(checked["config"]["limits"]["queue_timeout"], "8s");
    assert_eq!(checked["config"]["limits"]["turn_timeout"], "8s");

    // Switching to the new name changes nothing.
    let path = node.folder().join("glimpse.toml");
    let text = std::fs::read_to_string(&path).unwrap();
    std::fs::write(&path, text.replace("turn_timeout", "queue_timeout")).unwrap();
    assert_eq!(command_json(&node, "reload").await["applied"], json!([]));

    // The node rejects a file that has both names.
    node.configure("limits.queue_timeout", "9s");
    node.write_config_file();
    let admin = node.admin();
    let rejected = admin.call("POST", "/reload").send().await.expect(400);
    let expected = "limits.queue_timeout: is also set under its old name, turn_timeout";
    assert!(rejected.text().contains(expected), "{}", rejected.text());
}
