//! Tests that an import which is resumed after its first store makes the image active only with all copies in it.

use std::fs;

use glimpse_tests::{Node, Setup, wait_until};
use serde_json::json;

use crate::cluster::{
    durable_uploads::{nodes_with_copy, start_two},
    faulty_stores::Hang,
    with_long_election_timeout,
};

const DATA: &str = "the data of an interrupted import";

/// Returns a configuration with a second store. The replicator sleeps, so that only the import can make a copy.
fn setup() -> Setup {
    with_long_election_timeout(Setup::new())
        .add_file_store("second")
        .set("workers.replicator.poll", "1d")
}

/// Starts an import into both stores, and kills the node once the task has recorded the first. Returns the image's ID.
async fn kill_between_stores(node: &mut Node) -> String {
    let client = node.client();
    let id = client.create_staged(DATA).await;

    let hang = Hang::begin(&node.folder().join("second"));
    let request = json!({"method": {"name": "glance-direct"}, "stores": ["local", "second"]});
    client.import(&id, request).await.expect(202);
    wait_until("only the second store is left", async || {
        let image = client.record(&id).await;
        image["os_glance_importing_to_stores"] == "second"
    })
    .await;
    node.kill();
    hang.end();
    id
}

async fn assert_resumes_with_all_copies(nodes: &mut [Node], id: &str) {
    nodes[0].restart().await;
    let task = nodes[0].client().wait_for_task(id).await;
    assert_eq!(task["status"], "success", "{task}");
    assert_eq!(nodes_with_copy(nodes, id, DATA.as_bytes()), [0, 1]);
    for node in nodes {
        assert!(node.folder().join("second").join(id).exists());
    }
}

async fn assert_fails_without_own_copy(nodes: &mut [Node]) {
    let id = kill_between_stores(&mut nodes[0]).await;
    fs::remove_file(nodes[0].store_dir().join(&id)).unwrap();
    nodes[0].restart().await;

    let client = nodes[0].client();
    let task = client.wait_for_task(&id).await;
    assert_eq!(task["status"], "failure", "{task}");
    let image = client.show(&id).await.expect(200);
    assert_eq!(image.field("status"), "queued");
    assert_eq!(image.field("os_glance_failed_import"), "local");
    for node in nodes {
        node.wait_for_file_count(0).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn resumed_import_keeps_the_copy_on_its_peer() {
    let mut nodes = start_two(|_| setup()).await;
    let id = kill_between_stores(&mut nodes[0]).await;
    let copy = nodes[1].store_dir().join(&id);
    let written = fs::metadata(&copy).unwrap().modified().unwrap();

    assert_resumes_with_all_copies(&mut nodes, &id).await;
    assert_eq!(fs::metadata(&copy).unwrap().modified().unwrap(), written);
}

#[tokio::test(flavor = "multi_thread")]
async fn resumed_import_replaces_a_copy_that_its_peer_has_lost() {
    let mut nodes = start_two(|_| setup()).await;
    let id = kill_between_stores(&mut nodes[0]).await;
    fs::remove_file(nodes[1].store_dir().join(&id)).unwrap();
    assert_resumes_with_all_copies(&mut nodes, &id).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn resumed_import_fails_if_its_own_copy_is_gone() {
    assert_fails_without_own_copy(&mut [setup().start().await]).await;
    assert_fails_without_own_copy(&mut start_two(|_| setup()).await).await;
}
