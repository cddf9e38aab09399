//! Tests that a directory which has a copy of another node's marker does not count as shared with that node.

use std::{fs, path::Path};

use glimpse_tests::{MARKER, Node, Setup, assert_contains, eventually, free_port};
use serde_json::json;

use crate::cluster::{
    self,
    durable_uploads::{nodes_with_copy, start_two},
    start_each, wait_for_announcements, with_long_election_timeout,
};

/// Returns a configuration in which the replicator sleeps, so that only an upload can make a copy.
fn setup() -> Setup {
    with_long_election_timeout(Setup::new()).set("workers.replicator.poll", "1d")
}

/// Restarts a stopped node with the marker of the directory `from`, and waits for its first heartbeat.
async fn restart_with_marker(node: &mut Node, from: &Path) {
    fs::copy(from.join(MARKER), node.store_dir().join(MARKER)).unwrap();
    node.restart().await;
    wait_for_announcements(std::slice::from_ref(node)).await;
}

/// Uploads an image through `node`, until that is not refused. Returns the image's ID.
async fn upload(node: &Node) -> String {
    eventually("an upload is accepted", async || {
        let id = node.client().create_queued(json!({})).await;
        let response = node.client().upload(&id, "data").await;
        (response.status == 204).then_some(id)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn directory_with_copied_marker_keeps_its_own_copies() {
    let mut nodes = start_two(|_| setup()).await;
    let original = nodes[0].store_dir();
    nodes[1].stop().await;
    restart_with_marker(&mut nodes[1], &original).await;

    for node in &nodes {
        let id = upload(node).await;
        assert_eq!(nodes_with_copy(&nodes, &id, b"data"), [0, 1]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn copied_marker_is_not_believed_while_its_origin_is_down() {
    let mut nodes = start_each(3, setup).await;
    let original = nodes[0].store_dir();
    nodes[1].stop().await;
    nodes[0].kill();
    restart_with_marker(&mut nodes[1], &original).await;

    let client = nodes[2].client();
    let id = client.create_queued(json!({})).await;
    client.upload(&id, "data").await.expect(503);

    nodes[0].restart().await;
    let id = upload(&nodes[1]).await;
    assert_eq!(nodes_with_copy(&nodes, &id, b"data").len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn own_directory_beside_a_shared_one_gets_no_only_copy() {
    let shared = tempfile::tempdir().unwrap();
    let ports = [free_port(), free_port(), free_port()];
    let share = || cluster::setup(shared.path());
    let (first, second, alone) = tokio::join!(
        share().member(&ports, 0).start(),
        share().member(&ports, 1).start(),
        setup().member(&ports, 2).start()
    );
    let nodes = [first, second, alone];
    wait_for_announcements(&nodes).await;
    nodes[2]
        .wait_for_output(&["doctor", "copies"], "shared by only some nodes")
        .await;

    let id = nodes[2].client().create_queued(json!({})).await;
    let refusal = nodes[2].client().upload(&id, "data").await.expect(503);
    assert_contains(&refusal.text(), "has its own directory");
    assert!(!nodes[2].store_dir().join(&id).exists());

    let id = upload(&nodes[0]).await;
    assert!(shared.path().join("images").join(id).exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_moves_from_a_share_to_a_copy_stops_sharing() {
    let shared = tempfile::tempdir().unwrap();
    let original = shared.path().join("images");
    let mut nodes = start_two(|_| cluster::setup(shared.path())).await;
    nodes[1].stop().await;
    let own = nodes[1].store_dir();
    fs::create_dir(&own).unwrap();
    nodes[1].configure_store("path", own.to_str().unwrap());
    restart_with_marker(&mut nodes[1], &original).await;

    let id = upload(&nodes[0]).await;
    assert!(original.join(&id).exists() && own.join(&id).exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_directory_keeps_its_marker_when_a_node_restarts() {
    let (shared, mut nodes) = cluster::start(3).await;
    let marker = shared.path().join("images").join(MARKER);
    let before = fs::read(&marker).unwrap();
    nodes[1].stop().await;
    nodes[0].kill();
    nodes[1].restart().await;
    wait_for_announcements(&nodes[1..]).await;

    upload(&nodes[1]).await;
    assert_eq!(fs::read(&marker).unwrap(), before);
}
