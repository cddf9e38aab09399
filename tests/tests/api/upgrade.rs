//! Tests for rolling upgrades, in which nodes of an earlier version and of this build form one cluster.
//!
//! `GLIMPSE_BEFORE` is the path of the earlier binary, which `cargo xtask test --stage upgrade` builds.

use std::path::PathBuf;

use glimpse_tests::{Node, eventually, free_port};
use serde_json::json;

use crate::{
    cluster::setup,
    membership::{join, named_setup},
};

/// Pairs of an image ID and a text that is both the image's data and its `text` property.
type KnownImages = Vec<(String, String)>;

/// Creates, updates and deletes images through each node, and checks that every node sees the changes.
async fn run_workload(nodes: &[Node], known: &mut KnownImages) {
    for node in nodes {
        let (client, text) = (node.client(), format!("data {}", known.len()));
        let id = client.create_active(json!({}), text.clone()).await;
        let change = json!([{"op": "add", "path": "/text", "value": text}]);
        client.patch(&id, change).await.expect(200);
        let gone = client.create_queued(json!({})).await;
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

async fn transfer_leadership(node: &Node, name: &str) {
    eventually("that it leads", async || {
        let moved = node.command(&["cluster", "transfer", name]).await;
        (moved.code == Some(0)).then_some(())
    })
    .await;
}

/// Makes each node the leader in turn and runs the workload under each.
async fn lead_in_turn(nodes: &[Node], known: &mut KnownImages) {
    for (number, node) in nodes.iter().enumerate() {
        transfer_leadership(node, &format!("node-{number}")).await;
        run_workload(nodes, known).await;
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

/// Upgrades a cluster node by node, with one rollback. The last release supports the command that pauses a worker, but
/// the version with the lower feature level does not.
async fn upgrade_and_roll_back(is_release: bool) {
    let before = std::env::var_os("GLIMPSE_BEFORE").expect("GLIMPSE_BEFORE");
    let before = PathBuf::from(before);
    let shared = tempfile::tempdir().unwrap();
    // Keep the log short, so that a joining node has to receive a snapshot.
    let setup = || {
        let setup = setup(shared.path())
            // Not every earlier version has this key.
            .unset_store_key("cache")
            .set("registry.checkpoint_interval", "1s")
            .set("registry.keep_entries", 1);
        // Disable load shedding, so that a busy machine does not make a node refuse downloads. Only the release has
        // this key.
        match is_release {
            true => setup.set("limits.max_lateness", "0s"),
            false => setup,
        }
    };
    let ports: Vec<u16> = (0..3).map(|_| free_port()).collect();
    let start = |number| setup().binary(&before).member(&ports, number).start();
    let mut nodes = futures_util::future::join_all((0..3).map(start)).await;
    let mut known = KnownImages::new();
    lead_in_turn(&nodes, &mut known).await;
    let member = |number: usize| format!("node-{number}@127.0.0.1:{}", ports[number]);
    for (number, program) in [(0, None), (0, Some(&*before)), (0, None), (1, None)] {
        nodes[number].stop().await;
        nodes[number].set_binary(program);
        nodes[number].restart().await;
        lead_in_turn(&nodes, &mut known).await;
    }
    // Node 2 still runs the old version and is the leader.
    let new = join(named_setup(setup(), "new").0, &member(2), &[]).await;
    transfer_leadership(&nodes[0], "node-0").await;
    let old = join(
        named_setup(setup().binary(&before), "old").0,
        &member(0),
        &[],
    )
    .await;
    for node in [&new, &old] {
        for (id, text) in &known {
            check(node, id, text).await;
        }
    }
    nodes.extend([new, old]);
    run_workload(&nodes, &mut known).await;
    let pause = ["worker", "pause", "reaper"];
    let paused = nodes[0].command(&pause).await;
    if is_release {
        assert_eq!(paused.code, Some(0), "{}", paused.stderr);
        let resumed = nodes[2].command(&["worker", "resume", "reaper"]).await;
        assert_eq!(resumed.code, Some(0), "{}", resumed.stderr);
    } else {
        // The pause is refused, because the old nodes could not read that command in the log.
        assert!(paused.stderr.contains("upgraded"), "{}", paused.stderr);
    }
    assert_eq!(nodes[0].audit().await, json!({}));
    run_workload(&nodes, &mut known).await;
    for node in [2, 4] {
        nodes[node].stop().await;
        nodes[node].set_binary(None);
        nodes[node].restart().await;
    }
    run_workload(&nodes, &mut known).await;
    eventually("a pause is taken", async || {
        (nodes[0].command(&pause).await.code == Some(0)).then_some(())
    })
    .await;
}
