//! Tests that text files are accepted as editors save them, and that user-supplied text is escaped before it reaches a
//! terminal.

use std::fs;

use glimpse_tests::{Node, Setup, glimpse};
use serde_json::json;

/// Returns the text with a byte-order mark and CRLF line endings.
fn with_bom_and_crlf(text: &str) -> String {
    format!("\u{feff}{}", text.replace('\n', "\r\n"))
}

#[tokio::test]
async fn files_with_windows_encoding_are_accepted() {
    let folder = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| {
        let path = folder.path().join(name);
        fs::write(&path, with_bom_and_crlf(text)).unwrap();
        path.to_str().unwrap().to_owned()
    };
    let schema = write("schema.json", "{\"colour\": {\"type\": \"string\"}}\n");
    let node = Setup::new()
        .set("image_format.schema_file", schema)
        .start()
        .await;
    let client = node.client();
    let schema = client.get_json("/v2/schemas/image").await;
    assert_eq!(schema["properties"]["colour"]["type"], "string");

    let address = node.address();
    write(
        "clouds.yaml",
        &format!("clouds:\n  c:\n    auth_type: none\n    endpoint: http://{address}\n"),
    );
    let namespace = write("ours.json", "{\"namespace\": \"Ours\"}\n");
    let args = ["metadefs", "load", "--os-cloud", "c", namespace.as_str()];
    let output = glimpse(folder.path(), &args, &[]).await;
    assert_eq!(output.code, Some(0), "{}{}", output.stdout, output.stderr);
    client.get("/v2/metadefs/namespaces/Ours").await.expect(200);
}

#[tokio::test]
async fn terminal_control_characters_are_escaped() {
    let node = Node::start().await;
    let text = "x\u{1b}[31m\u{9b}\u{202e}\nstatus";
    let mut image = json!({"name": text, "note": text});
    image[text] = json!("active");
    let id = node.client().create_queued(image).await;
    let endpoint = node.url();
    for command in [
        &["show", id.as_str()][..],
        &["show", id.as_str(), "-o", "json"],
        &["list"],
    ] {
        let args = [&["image", "--endpoint", endpoint.as_str()][..], command].concat();
        let output = glimpse(node.folder(), &args, &[]).await;
        assert_eq!(output.code, Some(0), "{}", output.stderr);
        let shown = output.stdout;
        assert!(shown.contains("[31m"), "{shown:?}");
        assert!(
            !shown.contains(['\u{1b}', '\u{9b}', '\u{202e}']),
            "{shown:?}"
        );
        let statuses = shown.lines().filter(|line| line.starts_with("status"));
        assert!(statuses.count() <= 1, "{shown:?}");
    }
}

#[tokio::test]
async fn policy_rule_name_cannot_forge_output_line() {
    let folder = tempfile::tempdir().unwrap();
    for (rule, code) in [("@", 1), ("not", 2)] {
        let text = json!({"a\nforged": rule}).to_string();
        fs::write(folder.path().join("policy.yaml"), text).unwrap();
        let output = glimpse(folder.path(), &["policy", "check", "policy.yaml"], &[]).await;
        assert_eq!(output.code, Some(code), "{}", output.stdout);
        assert_eq!(output.stdout.lines().count(), 1, "{}", output.stdout);
    }
}
