//! Tests for data and store directories that are moved, renamed or lost while the node is stopped.

use std::path::Path;

use bytes::Bytes;
use glimpse_tests::{Client, MARKER, Node, Setup, eventually, wait_until};
use serde_json::json;

/// Returns the configuration for a node that scans for orphans constantly and removes them almost immediately.
pub(crate) fn with_fast_orphan_scan() -> Setup {
    Setup::new()
        .set("workers.reaper.sweep_interval", "50ms")
        .set("workers.reaper.orphan_grace", "100ms")
}

fn path_string(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

/// Uploads images for the test to check after a restart, and stops the node.
async fn upload_images_then_stop(node: &mut Node) -> Vec<(String, Bytes)> {
    let mut all = Vec::new();
    for seed in 0..3 {
        let (id, data) = node.client().create_random(1_500_000, seed).await;
        all.push((id, data));
    }
    node.stop().await;
    // Delete the cache, so that every read goes to the store.
    std::fs::remove_dir_all(node.data_dir().join("cache")).unwrap();
    all
}

/// Waits until the reaper has scanned the store in `folder`, by planting a file for a deleted image and waiting for its
/// removal.
pub(crate) async fn wait_for_orphan_scan(client: &Client, folder: &Path) {
    let id = client.create_queued(json!({})).await;
    client.remove(&id).await.expect(204);
    let orphan = folder.join(id);
    for _ in 0..2 {
        std::fs::write(&orphan, "orphan").unwrap();
        wait_until("the orphan to be removed", async || !orphan.exists()).await;
    }
}

async fn assert_all_served(client: &Client, images: &[(String, Bytes)]) {
    for (id, data) in images {
        assert!(client.download(id).await.expect(200).body == *data, "{id}");
        assert_eq!(client.show(id).await.expect(200).field("status"), "active");
    }
    assert_eq!(client.list_all("").await.len(), images.len());
}

#[tokio::test]
async fn images_survive_moving_the_data_directory() {
    // Use the default store path, which is inside the data directory.
    let mut node = with_fast_orphan_scan()
        .set_store_key("path", "")
        .start()
        .await;
    let kept = upload_images_then_stop(&mut node).await;
    let moved = node.folder().join("moved");
    std::fs::rename(node.data_dir(), &moved).unwrap();
    node.configure("node.data_dir", path_string(&moved));
    node.restart().await;
    wait_for_orphan_scan(&node.client(), &moved.join("images")).await;
    assert_all_served(&node.client(), &kept).await;
    // Deletion removes the files from their new location.
    for (id, _) in &kept {
        node.client().remove(id).await.expect(204);
    }
    wait_until("an empty store", async || {
        let mut left = std::fs::read_dir(moved.join("images")).unwrap();
        left.all(|entry| entry.unwrap().file_name() == MARKER)
    })
    .await;
}

#[tokio::test]
async fn moved_data_directory_keeps_its_staged_data() {
    let mut node = with_fast_orphan_scan().start().await;
    let imported = node.client().create_queued(json!({})).await;
    let deleted = node.client().create_queued(json!({})).await;
    for id in [&imported, &deleted] {
        node.client().stage(id, "staged").await.expect(204);
    }
    node.stop().await;
    let moved = node.folder().join("moved");
    std::fs::rename(node.data_dir(), &moved).unwrap();
    node.configure("node.data_dir", path_string(&moved));
    node.restart().await;
    let client = node.client();
    let staging = moved.join("staging");
    wait_for_orphan_scan(&client, &staging).await;
    client.remove(&deleted).await.expect(204);
    client.import_staged(&imported).await.expect(202);
    assert_eq!(client.wait_for_task(&imported).await["status"], "success");
    assert_eq!(
        client.download(&imported).await.expect(200).text(),
        "staged"
    );
    let are_gone = async || {
        [&imported, &deleted]
            .iter()
            .all(|id| !staging.join(id).exists())
            .then_some(())
    };
    eventually("the staged files are gone", are_gone).await;
}

#[tokio::test]
async fn moved_store_keeps_its_data() {
    let mut node = with_fast_orphan_scan().start().await;
    let kept = upload_images_then_stop(&mut node).await;
    let moved = node.folder().join("moved");
    std::fs::rename(node.store_dir(), &moved).unwrap();
    node.configure_store("path", path_string(&moved));
    node.restart().await;
    wait_for_orphan_scan(&node.client(), &moved).await;
    assert_all_served(&node.client(), &kept).await;
}

#[tokio::test]
async fn renamed_store_keeps_its_data() {
    let mut node = with_fast_orphan_scan().start().await;
    let kept = upload_images_then_stop(&mut node).await;
    node.configure_store("name", "renamed");
    node.restart().await;
    wait_for_orphan_scan(&node.client(), &node.store_dir()).await;
    // Treating the renamed store as a new copy target would overwrite the only copy.
    let copy = json!({"method": {"name": "copy-image"}, "stores": ["renamed"]});
    node.client().import(&kept[0].0, copy).await.expect(400);
    assert_all_served(&node.client(), &kept).await;
    // A listing shows the persisted records, which have the new store name.
    let listed = node.client().list("").await.json();
    for number in 0..kept.len() {
        assert_eq!(listed["images"][number]["stores"], "renamed");
    }
    assert_eq!(node.stored_files().len(), kept.len());
    let reported = eventually("a line of the new name", async || {
        let log = node.log();
        let reported = |line: &&str| {
            line.contains("a store was renamed") && line.matches("renamed").count() > 1
        };
        log.lines().find(reported).map(str::to_owned)
    })
    .await;
    assert!(reported.contains("local"), "{reported}");
    node.stop().await;
    node.configure_store("name", "local");
    node.restart().await;
    wait_for_orphan_scan(&node.client(), &node.store_dir()).await;
    assert_all_served(&node.client(), &kept).await;
}

#[tokio::test]
async fn unmounted_store_recovers_without_data_loss() {
    let mut node = with_fast_orphan_scan().start().await;
    let kept = upload_images_then_stop(&mut node).await;
    let aside = node.folder().join("aside");
    std::fs::rename(node.store_dir(), &aside).unwrap();
    // Simulate an empty mount point.
    std::fs::create_dir(node.store_dir()).unwrap();
    node.restart_until(503).await;
    let (client, admin) = (node.client(), node.admin());
    let reason = eventually("a leader", async || {
        let reason = admin.get("/ready").await.expect(503).text();
        assert_eq!(node.metric("node_ready").await, 0.0);
        (!reason.contains("leader")).then_some(reason)
    })
    .await;
    assert!(reason.contains(&path_string(&node.store_dir())), "{reason}");
    let queued = client.create_queued(json!({})).await;
    client.upload(&queued, "data").await.expect(503);
    // Data deleted while the disk is missing must not be considered removed yet.
    let (deleted, rest) = kept.split_first().unwrap();
    client.remove(&deleted.0).await.expect(204);
    client.remove(&queued).await.expect(204);
    assert!(node.stored_files().is_empty());
    std::fs::remove_dir(node.store_dir()).unwrap();
    std::fs::rename(&aside, node.store_dir()).unwrap();
    wait_until("the node is ready", async || {
        admin.get("/ready").await.status == 200
    })
    .await;
    assert_eq!(node.metric("node_ready").await, 1.0);
    node.wait_for_file_count(rest.len()).await;
    assert_all_served(&client, rest).await;
}

/// Copies a directory except for its `.log` files, and returns the number of files skipped.
fn copy_without_log(from: &Path, to: &Path) -> usize {
    let mut left_out = 0;
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap().flatten() {
        let (name, path) = (entry.file_name(), entry.path());
        if path.is_dir() {
            left_out += copy_without_log(&path, &to.join(name));
        } else if path.extension().is_some_and(|suffix| suffix == "log") {
            left_out += 1;
        } else {
            std::fs::copy(path, to.join(name)).unwrap();
        }
    }
    left_out
}

#[tokio::test]
async fn lost_registry_prevents_startup_without_data_loss() {
    let mut node = with_fast_orphan_scan().start().await;
    let kept = upload_images_then_stop(&mut node).await;
    let registry = node.data_dir().join("registry");
    let aside = node.folder().join("aside");
    for damage in ["all", "content", "log"] {
        std::fs::rename(&registry, &aside).unwrap();
        match damage {
            "all" => {}
            "content" => std::fs::create_dir(&registry).unwrap(),
            _ => assert!(copy_without_log(&aside, &registry) > 0, "there is no log"),
        }
        for _ in 0..2 {
            let (code, output) = node.start_second().await;
            assert!(code.is_some_and(|code| code != 0), "{damage}: {code:?}");
            assert!(output.contains("registry"), "{damage}: {output}");
        }
        assert_eq!(node.stored_files().len(), kept.len(), "{damage}");
        // Putting the registry back restores everything.
        if registry.exists() {
            std::fs::remove_dir_all(&registry).unwrap();
        }
        std::fs::rename(&aside, &registry).unwrap();
        node.restart().await;
        assert_all_served(&node.client(), &kept).await;
        node.stop().await;
    }
}
