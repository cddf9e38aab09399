//! Tests for the rules that all commands share: `--endpoint` or `--config` names the node, and `-o json` prints exactly
//! one JSON document.

use std::fs;

use glimpse_tests::{Node, Output, Setup, eventually, free_port, glimpse};
use serde_json::{Value, json};

use crate::cluster::{
    membership::{member_address, named_setup},
    setup,
};

/// Parses all of standard output, so that a second document or any other text fails the test.
#[track_caller]
fn parse_single_document(output: &Output) -> Value {
    assert_eq!(output.code, Some(0), "{output:?}");
    output.json()
}

/// Runs a command with `--endpoint` and without a configuration file.
async fn run_with_endpoint(endpoint: &str, line: &str) -> Output {
    let folder = tempfile::tempdir().unwrap();
    let args = Vec::from_iter(line.split(' ').chain(["--endpoint", endpoint]));
    glimpse(folder.path(), &args, &[]).await
}

/// Runs a command with the node's configuration and `-o json`.
async fn with_json(node: &Node, line: &str) -> Output {
    let args = Vec::from_iter(line.split(' ').chain(["-o", "json"]));
    node.command(&args).await
}

#[tokio::test]
async fn operator_commands_reach_node_by_its_admin_endpoint() {
    let mut node = Node::start().await;
    let url = node.admin_url();
    let status = parse_single_document(&run_with_endpoint(&url, "status -o json").await);
    assert_eq!(status["pid"], node.pid());
    let by_name = url.replace("127.0.0.1", "localhost") + "/";
    assert_eq!(
        parse_single_document(&run_with_endpoint(&by_name, "status -o json").await)["pid"],
        node.pid()
    );
    assert_eq!(
        parse_single_document(&run_with_endpoint(&url, "reload -o json").await)["restart"],
        json!([])
    );
    let report =
        parse_single_document(&run_with_endpoint(&url, "doctor configuration -o json").await);
    assert_eq!(report["well"], true);
    let workers =
        parse_single_document(&run_with_endpoint(&url, "worker pause importer -o json").await);
    assert_eq!(workers[0]["name"], "importer");
    run_with_endpoint(&url, "edge status")
        .await
        .assert_stderr(1, "is not an edge");

    // The endpoint takes precedence over a configuration.
    let other = Setup::new().prepare();
    let output = with_json(&other, &format!("status --endpoint {url}")).await;
    assert_eq!(parse_single_document(&output)["pid"], node.pid());

    node.stop().await;
    run_with_endpoint(&url, "status")
        .await
        .assert_stderr(1, &format!("no response from {url}"));
}

#[tokio::test]
async fn edge_commands_reach_edge_by_its_admin_endpoint() {
    let upstream = Node::start().await;
    let edge = Setup::new().set("edge.upstream", upstream.url());
    let edge = edge.start().await;
    let url = edge.admin_url();
    assert!(
        parse_single_document(&run_with_endpoint(&url, "edge status -o json").await)["edge"]
            .is_object()
    );
    for line in ["edge bootset show -o json", "edge bootset learn -o json"] {
        assert_eq!(
            parse_single_document(&run_with_endpoint(&url, line).await),
            json!([])
        );
    }
    assert_eq!(
        parse_single_document(&run_with_endpoint(&url, "doctor -o json").await)["well"],
        true
    );
    let report = parse_single_document(&run_with_endpoint(&url, "reload -o json").await);
    assert_eq!(report["restart"], json!([]));
    run_with_endpoint(&url, "worker list")
        .await
        .assert_stderr(1, "an edge");
}

#[tokio::test]
async fn endpoint_of_wrong_listener_is_usage_error() {
    let node = Node::start().await;
    for line in [
        "status",
        "reload",
        "doctor",
        "worker list",
        "edge status",
        "edge bootset show",
    ] {
        run_with_endpoint(&node.url(), line)
            .await
            .assert_stderr(2, "not the Image API");
    }
    let url = node.admin_url();
    for line in [
        "image list",
        "image show a",
        "image delete a",
        "task list",
        "cache list",
        "edge prefetch a",
    ] {
        run_with_endpoint(&url, line)
            .await
            .assert_stderr(2, "is an admin listener");
    }
    let folder = tempfile::tempdir().unwrap();
    let args = ["edge", "prefetch", "--all", "--edge", &url];
    let output = glimpse(folder.path(), &args, &[]).await;
    output.assert_stderr(2, "is an admin listener");
    for wrong in [
        url.replace("http://", ""),
        url.replace("http://", "https://"),
        url.replace("http://", "http://user:secret@"),
        format!("{url}/status"),
    ] {
        let output = run_with_endpoint(&wrong, "status").await;
        output.assert_stderr(2, "--endpoint must be");
        assert!(!output.stderr.contains("secret"), "{output:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn membership_commands_print_one_json_document() {
    let shared = tempfile::tempdir().unwrap();
    let first = named_setup(setup(shared.path()), "one").0.start().await;
    let member = member_address(&first, "one").await;
    let mut second = named_setup(setup(shared.path()), "two").0.prepare();
    let joined =
        parse_single_document(&with_json(&second, &format!("cluster join {member}")).await);
    let status = parse_single_document(&with_json(&first, "cluster status").await);
    assert_eq!(joined["node"], "two");
    assert_eq!(joined["cluster_id"], status["cluster_id"]);
    second.restart().await;

    // A change can be rejected until the new node has caught up.
    let change = async |line: &str| {
        eventually(line, async || {
            let output = with_json(&first, line).await;
            (output.code == Some(0)).then(|| parse_single_document(&output))
        })
        .await
    };
    for (line, node, result) in [
        ("cluster promote two", "two", "promoted"),
        ("cluster transfer one", "one", "transferred"),
        ("cluster drain two", "two", "drained"),
        ("cluster drain two --cancel", "two", "cancelled"),
        ("cluster remove two", "two", "removed"),
    ] {
        let report = change(line).await;
        assert_eq!(report["node"], node, "{line}");
        assert_eq!(report["result"], result, "{line}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_commands_print_one_json_document() {
    let mut node = Setup::new()
        .set("registry.type", "replicated")
        .start()
        .await;
    node.client().create_queued(json!({})).await;
    let saved = parse_single_document(&with_json(&node, "cluster snapshot save live").await);
    let bytes = fs::metadata(node.folder().join("live")).unwrap().len();
    assert_eq!(saved, json!({"file": "live", "bytes": bytes}));
    node.stop().await;
    let salvaged =
        parse_single_document(&with_json(&node, "cluster snapshot save all --salvage").await);
    assert_eq!(salvaged["file"], "all");
    let line = "cluster snapshot save intact --salvage --skip-damaged";
    let salvaged = parse_single_document(&with_json(&node, line).await);
    assert_eq!(salvaged["left_out"], json!({"images": [], "tables": []}));
    for line in ["cluster snapshot restore live", "registry restore live"] {
        let new = Setup::new().set("registry.type", "replicated").prepare();
        fs::copy(node.folder().join("live"), new.folder().join("live")).unwrap();
        let restored = parse_single_document(&with_json(&new, line).await);
        assert_eq!(
            restored["data_dir"],
            new.data_dir().to_str().unwrap(),
            "{line}"
        );
        assert_eq!(restored["skipped_deletions"], json!([]), "{line}");
    }
}

#[tokio::test]
async fn commands_that_write_files_print_one_json_document() {
    let node = Node::start().await;
    node.client().create_active(json!({}), "data").await;
    let line = format!("store get file://{} copy", node.stored_files()[0].display());
    let copied = parse_single_document(&with_json(&node, &line).await);
    assert_eq!(copied, json!({"file": "copy", "bytes": 4}));

    let folder = tempfile::tempdir().unwrap();
    let written =
        parse_single_document(&glimpse(folder.path(), &["man", ".", "-o", "json"], &[]).await);
    let pages = written["pages"].as_array().unwrap();
    assert_eq!(pages.len(), fs::read_dir(folder.path()).unwrap().count());

    let upstream = node.url();
    let api = free_port();
    let admin = free_port();
    let line = format!(
        "edge up --no-start -o json --upstream {upstream} --listen 127.0.0.1:{api} --admin-listen 127.0.0.1:{admin}"
    );
    let args = Vec::from_iter(line.split(' '));
    for is_new in [true, false] {
        let report = parse_single_document(&glimpse(folder.path(), &args, &[]).await);
        assert_eq!(report["written"], is_new);
        assert_eq!(report["upstream"], upstream);
    }
}
