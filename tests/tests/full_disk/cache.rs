//! Tests that the disk cache gives up its space on a disk that it shares with a store and with staging.

use glimpse_tests::{Node, Setup, SmallDisk, eventually, random_bytes};
use serde_json::json;

use crate::MIB;

/// Starts a node on one disk of 96 MiB, with an image of 24 MiB in the store and in the cache.
async fn start_with_cached_image() -> (Node, SmallDisk) {
    let setup = Setup::new();
    let disk = SmallDisk::mount(setup.folder().join("data"), "96m");
    let images = setup.folder().join("data/images");
    let node = setup
        .set_store_key("path", images.to_str().unwrap())
        .set("node.keep_free", "16MiB")
        .set("cache.keep_free", "16MiB")
        .set("cache.size", "32MiB")
        .set("cache.memory", "0")
        .set("registry.segment_size", "4MiB")
        .start()
        .await;
    cache_image(&node).await;
    (node, disk)
}

/// Uploads an image of 24 MiB, and downloads it until it is in the disk cache.
async fn cache_image(node: &Node) {
    let id = node
        .client()
        .create_active(json!({}), random_bytes(24 * MIB, 1))
        .await;
    eventually("the image is cached", async || {
        node.client().download(&id).await.expect(200);
        (cache_bytes(node) >= 24 * MIB).then_some(())
    })
    .await;
}

fn cache_bytes(node: &Node) -> usize {
    use std::os::unix::fs::MetadataExt as _;
    let segments = node.data_dir().join("cache/segments").read_dir().unwrap();
    segments
        .map(|file| file.unwrap().metadata().unwrap().blocks() as usize * 512)
        .sum()
}

#[tokio::test]
#[ignore = "needs root: cargo xtask test --servers"]
async fn cache_frees_space_for_incoming_data() {
    for route in ["file", "stage"] {
        let (node, _disk) = start_with_cached_image().await;
        let client = node.client();
        let id = client.create_queued(json!({})).await;
        let upload = client.call("PUT", &format!("/v2/images/{id}/{route}"));
        let upload = upload.header("content-type", "application/octet-stream");
        upload
            .body(random_bytes(36 * MIB, 2))
            .send()
            .await
            .expect(204);
        assert!(cache_bytes(&node) < 24 * MIB);
    }
}

#[tokio::test]
#[ignore = "needs root: cargo xtask test --servers"]
async fn declared_upload_size_alone_does_not_shrink_cache() {
    let (node, _disk) = start_with_cached_image().await;
    let id = node.client().create_queued(json!({})).await;
    let _stalled = node.stalled_upload(&id, 36 * MIB).await;
    // This upload passes the same check of the free space, and later.
    node.client().create_active(json!({}), "data").await;
    assert!(cache_bytes(&node) >= 24 * MIB);
}

#[tokio::test]
#[ignore = "needs root: cargo xtask test --servers"]
async fn clearing_cache_frees_disk() {
    let (node, _disk) = start_with_cached_image().await;
    node.client().delete("/v2/cache").await.expect(204);
    eventually("an empty cache", async || {
        (cache_bytes(&node) == 0).then_some(())
    })
    .await;
}

/// Starts a node with `node.keep_free = 0` and a cached image of 24 MiB. The cache shares a disk of 64 MiB with the
/// directory that `place` configures.
async fn start_without_reserve(place: impl FnOnce(Setup, &str) -> Setup) -> (Node, SmallDisk) {
    let setup = Setup::new();
    let root = setup.folder().join("disk");
    let disk = SmallDisk::mount(root.clone(), "64m");
    std::fs::create_dir(root.join("cache")).unwrap();
    std::fs::create_dir_all(setup.folder().join("data")).unwrap();
    std::os::unix::fs::symlink(root.join("cache"), setup.folder().join("data/cache")).unwrap();
    let node = place(setup, root.join("files").to_str().unwrap())
        .set("node.keep_free", "0")
        .set("cache.keep_free", "4MiB")
        .set("cache.size", "32MiB")
        .set("cache.memory", "0")
        .start()
        .await;
    cache_image(&node).await;
    (node, disk)
}

#[tokio::test]
#[ignore = "needs root: cargo xtask test --servers"]
async fn upload_shrinks_cache_even_without_free_space_reserve() {
    for is_size_declared in [false, true] {
        let (node, _disk) =
            start_without_reserve(|setup, path| setup.set_store_key("path", path)).await;
        let client = node.client();
        let id = client.create_queued(json!({})).await;
        let data = random_bytes(20 * MIB, 2);
        let response = if is_size_declared {
            client.upload(&id, data).await
        } else {
            client
                .upload_chunked(&id, futures_util::stream::iter([data]))
                .await
        };
        response.expect(204);
        assert!(cache_bytes(&node) < 24 * MIB);
    }
}

#[tokio::test]
#[ignore = "needs root: cargo xtask test --servers"]
async fn cache_frees_space_for_resumable_upload() {
    let (node, _disk) =
        start_without_reserve(|setup, path| setup.set("import.staging_dir", path)).await;
    let client = node.client();
    let id = client.create_queued(json!({})).await;
    client
        .upload_request(&id)
        .header("upload-complete", "?0")
        .header("upload-length", &(48 * MIB).to_string())
        .body(random_bytes(44 * MIB, 2))
        .send()
        .await
        .expect(201);
    assert!(cache_bytes(&node) < 24 * MIB);
}

#[tokio::test]
#[ignore = "needs root: cargo xtask test --servers"]
async fn shortage_on_btrfs_costs_only_part_of_the_cache() {
    let setup = Setup::new();
    let _disk = SmallDisk::mount_btrfs(setup.folder().join("data"), 512 << 20);
    let images = setup.folder().join("data/images");
    let node = setup
        .set_store_key("path", images.to_str().unwrap())
        .set("node.keep_free", "128MiB")
        .set("cache.keep_free", "160MiB")
        .set("cache.size", "64MiB")
        .set("cache.memory", "0")
        .set("registry.segment_size", "4MiB")
        .start()
        .await;
    let client = node.client();
    let id = client
        .create_active(json!({}), random_bytes(64 * MIB, 1))
        .await;
    eventually("the cache is full", async || {
        client.download(&id).await.expect(200);
        (node.metric("cache_used_slots").await == 64.0).then_some(())
    })
    .await;

    // Leave 4 MiB less than `node.keep_free`. The upload then needs space from the cache at once.
    let script = "sync -f . && fallocate -l $(($(df -m --output=avail . | tail -1) - 124))M other";
    let filled = std::process::Command::new("sh")
        .args(["-c", script])
        .current_dir(node.data_dir())
        .status();
    assert!(filled.unwrap().success());
    client
        .create_active(json!({}), random_bytes(4 * MIB, 2))
        .await;
    let left = cache_bytes(&node) / MIB;
    assert!((32..64).contains(&left), "{left} MiB are left");
}
