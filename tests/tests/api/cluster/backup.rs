//! Tests for metadata backups: saving one from a running node, verifying it, and restoring it as a new cluster.

use std::{fs, path::Path};

use glimpse_tests::{Node, Setup, assert_contains, eventually, glimpse};
use serde_json::{Value, json};

use crate::{
    cluster::{start, wait_for_leader},
    storage::moved_directories::{wait_for_orphan_scan, with_fast_orphan_scan},
};

async fn run_snapshot_command(node: &Node, args: &[&str]) -> String {
    let args = [&["cluster", "snapshot"], args].concat();
    node.command_ok(&args).await
}

fn path_str(path: &Path) -> &str {
    path.to_str().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_cluster_takes_over_stores() {
    let mut node = Setup::new().start().await;
    let client = node.client();
    let kept = client.create_active(json!({"name": "kept"}), "data").await;
    let gone = client.create_queued(json!({})).await;
    client.remove(&gone).await.expect(204);
    let version = client.show(&kept).await.expect(200);
    let version = version.header("etag").unwrap().to_owned();
    let file = node.folder().join("backup");
    run_snapshot_command(&node, &["save", path_str(&file)]).await;
    let again = node
        .command(&["cluster", "snapshot", "save", path_str(&file)])
        .await;
    assert!(
        again.code == Some(1) && again.stderr.contains("exists"),
        "{}",
        again.stderr
    );
    let later = client.create_queued(json!({})).await;
    let inspect = async |file: &Path| {
        let args = [
            "cluster",
            "snapshot",
            "inspect",
            path_str(file),
            "-o",
            "json",
        ];
        glimpse(node.folder(), &args, &[]).await
    };
    let shown: Value = serde_json::from_str(&inspect(&file).await.stdout).unwrap();
    assert_eq!(shown["images"], 1, "{shown}");
    // A single flipped bit is detected.
    let bad = node.folder().join("bad");
    let mut bytes = fs::read(&file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&bad, bytes).unwrap();
    let refused = inspect(&bad).await;
    assert!(
        refused.code == Some(1) && refused.stderr.contains("damaged"),
        "{}",
        refused.stderr
    );
    node.stop().await;
    let there = node
        .command(&["cluster", "snapshot", "restore", path_str(&file)])
        .await;
    assert_contains(&there.stderr, "move it away first");
    let old = node.folder().join("old");
    fs::rename(node.data_dir(), &old).unwrap();
    let refused = node
        .command(&["cluster", "snapshot", "restore", path_str(&bad)])
        .await;
    assert!(
        refused.code == Some(1) && !node.data_dir().exists(),
        "{}",
        refused.stderr
    );
    // A store may have a different path after the restore.
    let moved = node.folder().join("moved");
    fs::rename(node.store_dir(), &moved).unwrap();
    node.configure_store("path", path_str(&moved));
    run_snapshot_command(&node, &["restore", path_str(&file)]).await;
    node.restart().await;
    let client = node.client();
    assert_eq!(client.download(&kept).await.expect(200).text(), "data");
    assert_eq!(
        client.show(&kept).await.expect(200).header("etag"),
        Some(&*version)
    );
    client.show(&later).await.expect(404);
    let taken = client.create(json!({"id": gone})).await;
    assert_eq!(taken.status, 409);
    client.create_active(json!({}), "new").await;
    // The old cluster is locked out of the store.
    node.stop().await;
    fs::rename(node.data_dir(), node.folder().join("new")).unwrap();
    fs::rename(&old, node.data_dir()).unwrap();
    let (code, log) = node.start_second().await;
    assert!(
        code.is_some_and(|code| code != 0) && log.contains("of cluster"),
        "{log}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn one_surviving_node_can_restore_cluster() {
    let (_shared, mut nodes) = start(3).await;
    let mut known = Vec::new();
    for node in &nodes {
        known.push(node.client().create_active(json!({}), "data").await);
    }
    let lost = wait_for_leader(&nodes).await;
    let left = (lost + 1) % 3;
    // Make sure that the surviving node has every acknowledged write.
    for id in &known {
        nodes[left].client().show(id).await.expect(200);
    }
    for node in &mut nodes {
        node.kill();
    }
    let mut node = nodes.swap_remove(left);
    let file = node.folder().join("backup");
    run_snapshot_command(&node, &["save", "--salvage", path_str(&file)]).await;
    fs::rename(node.data_dir(), node.folder().join("old")).unwrap();
    node.configure("cluster.bootstrap", Vec::<String>::new());
    run_snapshot_command(&node, &["restore", path_str(&file)]).await;
    node.restart().await;
    for id in &known {
        assert_eq!(node.client().download(id).await.expect(200).text(), "data");
    }
    node.client().create_queued(json!({})).await;
    eventually("it is alone", async || {
        let status = node.command(&["cluster", "status", "-o", "json"]).await;
        let status: Value = serde_json::from_str(&status.stdout).ok()?;
        (status["nodes"].as_array()?.len() == 1).then_some(())
    })
    .await;
}

#[tokio::test]
async fn restored_cluster_keeps_data_newer_than_backup() {
    let mut node = with_fast_orphan_scan().add_file_store("b").start().await;
    let client = node.client();
    let moved = client.create_active(json!({}), "data").await;
    let late = client.create_queued(json!({})).await;
    let copy = json!({"method": {"name": "copy-image"}, "stores": ["b"]});
    client.import(&moved, copy).await.expect(202);
    assert_eq!(client.wait_for_task(&moved).await["status"], "success");
    // Replace the object with a directory, so that its deletion fails and stays queued.
    let object = node.store_dir().join(&moved);
    fs::remove_file(&object).unwrap();
    fs::create_dir(&object).unwrap();
    client
        .delete(&format!("/v2/stores/local/{moved}"))
        .await
        .expect(204);
    let file = node.folder().join("backup");
    run_snapshot_command(&node, &["save", path_str(&file)]).await;

    client.upload(&late, "late").await.expect(204);
    node.stop().await;
    // Simulate the image having been moved back to this store after the snapshot.
    fs::remove_dir(&object).unwrap();
    fs::rename(node.folder().join("b").join(&moved), &object).unwrap();

    fs::rename(node.data_dir(), node.folder().join("old")).unwrap();
    let output = run_snapshot_command(&node, &["restore", path_str(&file)]).await;
    assert!(output.contains(&moved), "{output}");
    node.restart().await;
    node.command_ok(&["restore", "--confirm"]).await;
    wait_for_orphan_scan(&node.client(), &node.store_dir()).await;
    assert!(object.exists() && node.store_dir().join(&late).exists());
}
