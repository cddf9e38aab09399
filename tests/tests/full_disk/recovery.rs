//! Tests that an edge whose disk was full for a while saves its cache and its state again once there is room.

use glimpse_tests::{Node, Setup, SmallDisk, eventually, random_bytes};
use serde_json::json;

use crate::MIB;

/// Starts an edge with a small disk. Its cache has reserved all of its space, and holds one chunk.
async fn start_edge(upstream: &Node) -> (Node, SmallDisk) {
    let setup = Setup::new().set("edge.upstream", format!("http://{}", upstream.address()));
    let disk = SmallDisk::mount(setup.folder().join("data"), "24m");
    let edge = setup
        .set("cache.size", "8MiB")
        .set("cache.keep_free", "0")
        .set("cache.memory", "0")
        .start()
        .await;
    cache_new_chunk(upstream, &edge, 1).await;
    (edge, disk)
}

/// Caches a new image of one chunk, which is the edge's chunk number `count`. Returns the image's ID.
async fn cache_new_chunk(upstream: &Node, edge: &Node, count: u32) -> String {
    let data = random_bytes(MIB, count.into());
    let id = upstream.client().create_active(json!({}), data).await;
    eventually("the chunk is cached", async || {
        edge.client().download(&id).await.expect(200);
        (edge.metric("cache_used_slots").await == f64::from(count)).then_some(())
    })
    .await;
    id
}

#[tokio::test]
#[ignore = "needs root: cargo xtask test --servers"]
async fn cache_index_is_written_again_once_the_disk_has_room() {
    let upstream = Node::start().await;
    let (mut edge, disk) = start_edge(&upstream).await;
    // The new index has no free pages yet, so its next write needs space.
    disk.fill();
    cache_new_chunk(&upstream, &edge, 2).await;
    edge.wait_for_log("index could not be written").await;
    disk.free();
    edge.wait_for_log("index can be written again").await;

    edge.kill();
    edge.restart().await;
    assert_eq!(edge.metric("cache_used_slots").await, 2.0);
}

#[tokio::test]
#[ignore = "needs root: cargo xtask test --servers"]
async fn start_on_full_disk_keeps_the_cache() {
    let upstream = Node::start().await;
    let (mut edge, disk) = start_edge(&upstream).await;
    assert!(edge.stop().await.success(), "{}", edge.log());

    // Opening the index writes to it, which then finds fewer pages that already have disk space.
    let index = edge.data_dir().join("cache/index.redb");
    let mut command = std::process::Command::new("fallocate");
    let dug = command.arg("--dig-holes").arg(index).status();
    assert!(dug.unwrap().success());
    disk.fill();
    edge.restart().await;
    assert_eq!(edge.metric("cache_used_slots").await, 1.0);

    disk.free();
    cache_new_chunk(&upstream, &edge, 2).await;
    assert!(edge.stop().await.success(), "{}", edge.log());
    edge.restart().await;
    assert_eq!(edge.metric("cache_used_slots").await, 2.0);
}

#[tokio::test]
#[ignore = "needs root: cargo xtask test --servers"]
async fn state_directory_is_created_once_the_disk_has_room() {
    let mut upstream = Node::start().await;
    let (mut edge, disk) = start_edge(&upstream).await;
    edge.stop().await;
    std::fs::remove_dir_all(edge.data_dir().join("edge")).unwrap();
    disk.fill();
    edge.restart().await;
    edge.wait_for_log("cannot save the edge's state").await;
    disk.free();
    let id = cache_new_chunk(&upstream, &edge, 2).await;

    edge.stop().await;
    upstream.kill();
    edge.restart().await;
    let response = eventually("the offline edge serves the image", async || {
        let response = edge.client().download(&id).await;
        (response.status == 200).then_some(response)
    })
    .await;
    assert!(response.body == random_bytes(MIB, 2));
}
