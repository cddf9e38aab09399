//! Tests for full disks, with the store and the data directory on small file systems of their own.
//!
//! Mounting requires root, so run them with `cargo xtask test --servers --stage full-disk`.

#[path = "full_disk/cache.rs"]
mod cache;
#[path = "full_disk/default_limits.rs"]
mod default_limits;
#[path = "full_disk/recovery.rs"]
mod recovery;
#[path = "full_disk/registry.rs"]
mod registry;

use glimpse_tests::{Setup, SmallDisk, random_bytes};
use serde_json::json;

const MIB: usize = 1 << 20;

#[tokio::test]
#[ignore = "needs root: cargo xtask test --servers"]
async fn full_store_returns_413_until_space_frees() {
    let setup = Setup::new();
    let disk = SmallDisk::mount(setup.folder().join("images"), "16m");
    let node = setup.start().await;
    let client = node.client();
    let first = client
        .create_active(json!({}), random_bytes(8 * MIB, 1))
        .await;
    let id = client.create_queued(json!({})).await;
    for _ in 0..3 {
        client
            .upload(&id, random_bytes(12 * MIB, 2))
            .await
            .expect(413);
        assert_eq!(client.show(&id).await.expect(200).field("status"), "queued");
        node.wait_for_file_count(1).await;
    }
    assert!(client.download(&first).await.expect(200).body == random_bytes(8 * MIB, 1));
    client
        .upload(&id, random_bytes(4 * MIB, 3))
        .await
        .expect(204);
    client.remove(&first).await.expect(204);
    node.wait_for_file_count(1).await;
    let more = client
        .create_active(json!({}), random_bytes(10 * MIB, 4))
        .await;
    assert!(client.download(&more).await.expect(200).body == random_bytes(10 * MIB, 4));
    drop(node);
    drop(disk);
}

#[tokio::test]
#[ignore = "needs root: cargo xtask test --servers"]
async fn acknowledged_writes_survive_full_data_directory() {
    let setup = Setup::new()
        .set("cache.size", "8MiB")
        .set("registry.segment_size", "4MiB")
        .set("registry.checkpoint_size", "1MiB");
    let disk = SmallDisk::mount(setup.folder().join("data"), "40m");
    let mut node = setup.start().await;
    let client = node.client();
    let first = client.create_queued(json!({"name": "before"})).await;
    disk.fill();
    let mut acknowledged = vec![first];
    let mut refused = false;
    for number in 0..20_000 {
        let body = json!({"name": format!("{number}"), "big": "x".repeat(2000)});
        match client
            .call("POST", "/v2/images")
            .json(&body)
            .try_send()
            .await
        {
            Ok(answer) if answer.status == 201 => acknowledged.push(answer.field("id")),
            Ok(answer) => {
                assert!(answer.status >= 500, "{}: {}", answer.status, answer.text());
                refused = true;
                break;
            }
            Err(error) => panic!("the node has exited: {error}\n{}", node.log()),
        }
    }
    assert!(refused, "the disk never filled up");
    node.kill();
    disk.free();
    node.restart().await;
    for id in acknowledged {
        client.show(&id).await.expect(200);
    }
    client.create_queued(json!({"name": "after"})).await;
    drop(node);
    drop(disk);
}

#[tokio::test]
#[ignore = "needs root: cargo xtask test --servers"]
async fn downloads_stay_correct_with_full_cache_disk() {
    let setup = Setup::new()
        .set("cache.memory", "0")
        .set("cache.size", "4MiB");
    let disk = SmallDisk::mount(setup.folder().join("disk"), "12m");
    let folder = setup.folder().join("disk/pool");
    std::fs::create_dir(&folder).unwrap();
    std::fs::create_dir_all(setup.folder().join("data")).unwrap();
    std::os::unix::fs::symlink(&folder, setup.folder().join("data/cache")).unwrap();
    disk.fill();
    let mut node = setup.start().await;
    let client = node.client();
    let data = random_bytes(6 * MIB + 5, 1);
    let id = client.create_active(json!({}), data.clone()).await;
    let right = async || {
        for _ in 0..3 {
            assert!(client.download(&id).await.expect(200).body == data);
        }
    };
    // The disk cache could not be created.
    right().await;
    assert_eq!(node.metric("cache_pool_lost").await, 1.0);
    node.stop().await;
    disk.free();
    node.restart().await;
    assert_eq!(node.metric("cache_pool_lost").await, 0.0);
    // The disk cache exists but cannot grow.
    disk.fill();
    right().await;
    assert_eq!(node.metric("cache_used_slots").await, 0.0);
    assert!(node.metric("cache_refused_growth_total").await > 0.0);
    disk.free();
    node.stop().await;
    // The disk cache has grown, but its file is entirely sparse, so every write to it fails.
    let segments = folder.join("segments");
    std::fs::create_dir_all(&segments).unwrap();
    let segment = std::fs::File::create(segments.join("00000000")).unwrap();
    segment.set_len(4 * MIB as u64).unwrap();
    node.restart().await;
    disk.fill();
    right().await;
    assert!(node.metric("cache_failed_writes_total").await > 0.0);
    disk.free();
    right().await;
    assert!(node.metric("cache_used_slots").await > 0.0);
    drop(node);
    drop(disk);
}

#[tokio::test]
#[ignore = "needs root: cargo xtask test --servers"]
async fn edge_with_full_disk_never_serves_deleted_image() {
    let mut node = Setup::new().start().await;
    let setup = Setup::new().set("edge.upstream", format!("http://{}", node.address()));
    let disk = SmallDisk::mount(setup.folder().join("data"), "24m");
    let mut edge = setup
        .set("cache.size", "8MiB")
        .set("cache.memory", "8MiB")
        .start()
        .await;
    let gone = node.client().create_active(json!({}), "gone").await;
    let data = random_bytes(30 * MIB, 1);
    edge.client().download(&gone).await.expect(200);
    edge.stop().await;
    edge.restart().await;
    disk.fill();
    let id = node.client().create_active(json!({}), data.clone()).await;
    assert!(edge.client().download(&id).await.expect(200).body == data);
    edge.client().remove(&gone).await.expect(204);
    edge.stop().await;
    node.kill();
    disk.free();
    edge.restart().await;
    edge.client().download(&gone).await.expect(503);
    drop(edge);
    drop(disk);
}
