//! Rolling upgrades: nodes of an earlier version and of this build form one cluster.
//!
//! `GLIMPSE_BEFORE` names the earlier binary, which `cargo xtask test --stage upgrade` builds.

use std::path::PathBuf;

use glimpse_tests::{Node, eventually, free_port};
use serde_json::json;

use crate::{
    cluster::setup,
    membership::{join, named},
};

/// Images with a property that is also their data.
type Known = Vec<(String, String)>;

/// Each node makes, changes and removes images, and all show what it did.
async fn work(nodes: &[Node], known: &mut Known) {
    for node in nodes {
        let (client, text) = (node.client(), format!("data {}", known.len()));
        let id = client.active(json!({}), text.clone()).await;
        let change = json!([{"op": "add", "path": "/text", "value": text}]);
        client.patch(&id, change).await.expect(200);
        let gone = client.created(json!({})).await;
        client.remove(&gone).await.expect(204);
        for other in nodes {
            check(other, &id, &text).await;
            other.client().show(&gone).await.expect(404);
        }
        known.push((id, text));
    }
}

async fn check(node: &Node, id: &str, text: &str) {
    let client = node.client();
    assert_eq!(client.show(id).await.expect(200).field("text"), text);
    assert_eq!(client.download(id).await.expect(200).text(), text);
}

async fn lead(node: &Node, name: &str) {
    eventually("that it leads", async || {
        let moved = node.command(&["cluster", "transfer", name]).await;
        (moved.code == Some(0)).then_some(())
    })
    .await;
}

/// All work while each of them leads.
async fn lead_in_turn(nodes: &[Node], known: &mut Known) {
    for (number, node) in nodes.iter().enumerate() {
        lead(node, &format!("node-{number}")).await;
        work(nodes, known).await;
    }
    for node in nodes {
        for (id, text) in known.iter() {
            check(node, id, text).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an earlier binary: cargo xtask test --stage upgrade"]
async fn from_the_last_release_nodes_upgrade_and_roll_back_one_by_one() {
    upgrade_and_roll_back(true).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an earlier binary: cargo xtask test --stage upgrade"]
async fn from_a_lower_feature_level_newer_commands_wait_for_the_last_node() {
    upgrade_and_roll_back(false).await;
}

/// The release knows the command that pauses a worker; the version with the lower feature level does not.
async fn upgrade_and_roll_back(is_release: bool) {
    let before = std::env::var_os("GLIMPSE_BEFORE").expect("GLIMPSE_BEFORE");
    let before = PathBuf::from(before);
    let shared = tempfile::tempdir().unwrap();
    // Who joins gets a snapshot: the log does not go back to its beginning.
    let setup = || {
        let setup = setup(shared.path())
            // Not every earlier version has this key.
            .without_store("cache")
            .set("registry.checkpoint_interval", "1s")
            .set("registry.keep_entries", 1);
        // Without this a busy machine makes a node refuse downloads. Only the release has the key.
        match is_release {
            true => setup.set("limits.max_lateness", "0s"),
            false => setup,
        }
    };
    let ports: Vec<u16> = (0..3).map(|_| free_port()).collect();
    let start = |number| setup().binary(&before).member(&ports, number).start();
    let mut nodes = futures_util::future::join_all((0..3).map(start)).await;
    let mut known = Known::new();
    lead_in_turn(&nodes, &mut known).await;
    let member = |number: usize| format!("node-{number}@127.0.0.1:{}", ports[number]);
    for (number, program) in [(0, None), (0, Some(&*before)), (0, None), (1, None)] {
        nodes[number].stop().await;
        nodes[number].runs(program);
        nodes[number].restart().await;
        lead_in_turn(&nodes, &mut known).await;
    }
    // Node 2 is the old one, and leads.
    let new = join(named(setup(), "new").0, &member(2), &[]).await;
    lead(&nodes[0], "node-0").await;
    let old = join(named(setup().binary(&before), "old").0, &member(0), &[]).await;
    for node in [&new, &old] {
        for (id, text) in &known {
            check(node, id, text).await;
        }
    }
    nodes.extend([new, old]);
    work(&nodes, &mut known).await;
    let pause = ["worker", "pause", "reaper"];
    let paused = nodes[0].command(&pause).await;
    if is_release {
        assert_eq!(paused.code, Some(0), "{}", paused.stderr);
        let resumed = nodes[2].command(&["worker", "resume", "reaper"]).await;
        assert_eq!(resumed.code, Some(0), "{}", resumed.stderr);
    } else {
        // The log must not get a command that the old nodes cannot read.
        assert!(paused.stderr.contains("updated"), "{}", paused.stderr);
    }
    assert_eq!(nodes[0].audit().await, json!({}));
    work(&nodes, &mut known).await;
    for node in [2, 4] {
        nodes[node].stop().await;
        nodes[node].runs(None);
        nodes[node].restart().await;
    }
    work(&nodes, &mut known).await;
    eventually("a pause is taken", async || {
        (nodes[0].command(&pause).await.code == Some(0)).then_some(())
    })
    .await;
}
