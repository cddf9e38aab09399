//! Tests for connected nodes on a database that start once before their disks are mounted.

use std::fs;

use futures_util::future::join_all;
use glimpse_tests::{Database, Node, wait_until};

use super::node_keys::{assert_serves, start_two, store_two_copies, wait_for_two_copies};

/// Stops the node and hides its directories.
async fn unmount(node: &mut Node) {
    node.stop().await;
    for directory in [node.data_dir(), node.store_dir()] {
        fs::rename(&directory, directory.with_extension("disk")).unwrap();
    }
}

/// Stops the node, and covers the directories that it has created with those that [`unmount`] hid.
async fn mount(node: &mut Node) {
    node.stop().await;
    for directory in [node.data_dir(), node.store_dir()] {
        fs::remove_dir_all(&directory).unwrap();
        fs::rename(directory.with_extension("disk"), &directory).unwrap();
    }
}

async fn wait_for_copies_report(node: &Node, is_expected: impl Fn(&str) -> bool) {
    wait_until("the expected report on the copies", async || {
        let report = node.admin().call("POST", "/doctor/copies").send().await;
        report.status == 200 && is_expected(&report.text())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn all_nodes_return_with_their_copies_after_a_start_without_disks() {
    let database = Database::sqlite().migrated();
    let mut nodes = start_two(&database).await;
    let id = store_two_copies(&nodes).await;

    for node in &mut nodes {
        unmount(node).await;
        node.configure("workers.store_auditor.recheck_delay", "50ms");
    }
    join_all(nodes.iter_mut().map(Node::restart)).await;
    wait_for_copies_report(&nodes[0], |report| {
        report.contains("no healthy copy is left") && report.contains("mount the disk")
    })
    .await;

    for node in &mut nodes {
        mount(node).await;
    }
    join_all(nodes.iter_mut().map(Node::restart)).await;

    for node in &nodes {
        wait_for_copies_report(node, |report| !report.contains(&id)).await;
        assert_serves(node, &id).await;
        node.client().get("/healthcheck").await.expect(200);
    }
    store_two_copies(&nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn returning_node_fetches_what_was_uploaded_while_its_disk_was_unmounted() {
    let database = Database::sqlite().migrated();
    let mut nodes = start_two(&database).await;
    let before = store_two_copies(&nodes).await;

    unmount(&mut nodes[1]).await;
    nodes[1].restart().await;
    let meanwhile = store_two_copies(&nodes).await;
    mount(&mut nodes[1]).await;
    nodes[1].restart().await;

    for id in [&before, &meanwhile] {
        wait_for_two_copies(&nodes, id).await;
        assert_serves(&nodes[1], id).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_node_stays_out_until_the_operator_follows_the_remedy() {
    let database = Database::sqlite().migrated();
    let mut nodes = start_two(&database).await;
    let id = store_two_copies(&nodes).await;
    nodes[0].command_ok(&["cluster", "remove", "two"]).await;

    nodes[1].stop().await;
    nodes[1].restart_until(503).await;
    nodes[1]
        .wait_for_output(&["doctor", "node"], "move its data directory")
        .await;

    nodes[1].stop().await;
    fs::rename(nodes[1].data_dir(), nodes[1].folder().join("old")).unwrap();
    nodes[1].restart().await;
    assert_serves(&nodes[1], &id).await;
    store_two_copies(&nodes).await;
}
