//! Tests that every place which names a build shows the same version, commit and feature level.

use std::path::Path;

use glimpse_tests::{Node, glimpse, wait_until};
use serde_json::{Value, json};

use crate::{cluster, edge::edge_setup};

const VERSION: &str = env!("CARGO_PKG_VERSION");

fn build_fields(object: &Value) -> Value {
    json!([object["version"], object["commit"], object["feature_level"]])
}

async fn command_json(node: &Node, args: &[&str]) -> Value {
    let output = node.command(&[args, &["-o", "json"]].concat()).await;
    serde_json::from_str(&output.stdout).unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread")]
async fn build_identity_is_reported_consistently() {
    let (_shared, nodes) = cluster::start(2).await;
    let edge = edge_setup(&nodes[0].url()).start().await;
    let status = command_json(&nodes[0], &["status"]).await;
    let commit = status["commit"].as_str();
    let level = status["feature_level"].as_u64().unwrap();
    assert_eq!(status["version"], VERSION);
    let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("../.git");
    assert_eq!(commit.map(str::len), repository.exists().then_some(8));

    let printed = async |flag| glimpse(nodes[0].folder(), &[flag], &[]).await.stdout;
    let named = commit.map_or(String::new(), |commit| format!("commit {commit}, "));
    let long = format!("glimpse {VERSION} ({named}feature level {level})\n");
    assert_eq!(printed("--version").await, long);
    assert_eq!(printed("-V").await, format!("glimpse {VERSION}\n"));

    let metric = format!(
        "build_info{{version=\"{VERSION}\",commit=\"{}\",feature_level=\"{level}\"}} 1",
        commit.unwrap_or_default()
    );
    for server in [&nodes[0], &edge] {
        assert_eq!(
            build_fields(&command_json(server, &["status"]).await),
            build_fields(&status)
        );
        let table = server.command(&["status"]).await.stdout;
        assert!(table.contains(commit.unwrap_or(VERSION)), "{table}");
        let summary = server.admin().get("/console/api/summary").await.json();
        assert_eq!(build_fields(&summary["status"]), build_fields(&status));
        let metrics = server.admin().get("/metrics").await.text();
        assert!(metrics.lines().any(|line| line == metric), "{metrics}");
    }

    // One of the nodes leads, and the other relays its report.
    for node in &nodes {
        wait_until("both members have registered their build", async || {
            let listed = command_json(node, &["cluster", "status"]).await;
            let summary = node.admin().get("/console/api/summary").await.json();
            let members = [&listed["nodes"], &summary["members"]];
            let is_shown = |list: &&Value| {
                (0..2).all(|index| build_fields(&list[index]) == build_fields(&status))
            };
            members.iter().all(is_shown)
        })
        .await;
        let table = node.command(&["cluster", "status"]).await.stdout;
        assert_eq!(
            table.matches(commit.unwrap_or(VERSION)).count(),
            2,
            "{table}"
        );
    }
}
