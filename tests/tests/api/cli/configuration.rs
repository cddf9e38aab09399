//! Tests for `GLIMPSE_CONFIG`, and for the short commands that an operator runs with it.

use std::fs;

use glimpse_tests::{Node, Setup, glimpse};
use serde_json::json;

/// Runs a command that must succeed with the node's file in `GLIMPSE_CONFIG`, and returns its standard output.
async fn run(node: &Node, args: &[&str]) -> String {
    let home = node.folder().to_str().unwrap();
    let variables = [("GLIMPSE_CONFIG", "glimpse.toml"), ("HOME", home)];
    let output = glimpse(node.folder(), args, &variables).await;
    assert_eq!(output.code, Some(0), "{args:?}: {output:?}");
    output.stdout
}

#[tokio::test]
async fn config_path_defaults_to_environment_variable() {
    // The node inherits a variable that `--config` overrides, and reads its environment again at a reload.
    let node = Setup::new()
        .env("GLIMPSE_CONFIG", "absent.toml")
        .start()
        .await;
    let id = node.client().create_queued(json!({})).await;
    assert!(run(&node, &["status"]).await.contains(&node.address()));
    assert!(run(&node, &["image", "list"]).await.contains(&id));
    run(&node, &["reload"]).await;
    let output = glimpse(
        node.folder(),
        &["check"],
        &[("GLIMPSE_CONFIG", "absent.toml")],
    )
    .await;
    assert!(
        output.code == Some(2) && output.stdout.contains("absent.toml"),
        "{output:?}"
    );
}

#[tokio::test]
async fn restore_recovers_backup() {
    let mut node = Setup::new().start().await;
    let id = node.client().create_active(json!({}), "data").await;
    run(&node, &["backup", "saved"]).await;
    assert_eq!(node.command(&["backup", "saved"]).await.code, Some(1));
    node.stop().await;
    assert_eq!(node.command(&["restore", "saved"]).await.code, Some(1));
    fs::remove_dir_all(node.data_dir()).unwrap();
    run(&node, &["restore", "saved"]).await;
    node.restart().await;
    assert_eq!(node.client().download(&id).await.expect(200).text(), "data");
}

#[tokio::test]
async fn help_lists_daily_commands_first() {
    let folder = tempfile::tempdir().unwrap();
    let help = glimpse(folder.path(), &["--help"], &[]).await.stdout;
    let names = ["image", "status", "doctor", "backup", "serve", "cache"];
    let positions = names.map(|name| help.find(&format!("\n  {name} ")).unwrap());
    assert!(positions.is_sorted(), "{help}");
}
