//! Tests that no ordinary mistake takes the last whole copy of an image away.

use std::fs;

use glimpse_tests::{Node, Origin, Setup, assert_contains, random_bytes, wait_until};
use serde_json::json;

use crate::{
    cluster::{durable_uploads::nodes_with_copy, start_each, with_long_election_timeout},
    storage::http_store::with_http_store,
    workers::repair::with_fast_workers,
};

/// Returns the ID of an image that has a copy in each store.
async fn create_in_all_stores(node: &Node) -> String {
    let client = node.client();
    let id = client.create_active(json!({}), "data").await;
    let copy = json!({"method": {"name": "copy-image"}, "all_stores": true});
    client.import(&id, copy).await.expect(202);
    assert_eq!(client.wait_for_task(&id).await["status"], "success");
    id
}

#[tokio::test]
async fn last_intact_copy_cannot_be_deleted() {
    let node = Setup::new().add_file_store("other").start().await;
    let id = create_in_all_stores(&node).await;
    let other_copy = node.files_in_store("other").remove(0);
    let path = format!("/v2/stores/local/{id}");
    fs::remove_file(&other_copy).unwrap();
    node.client().delete(&path).await.expect(409);
    fs::write(&other_copy, "da").unwrap();
    let refused = node.client().delete(&path).await.expect(409);
    assert_contains(&refused.text(), "no other copy is whole");
    fs::write(&other_copy, "data").unwrap();
    node.client().delete(&path).await.expect(204);
    node.wait_for_file_count(0).await;
    assert_eq!(node.client().download(&id).await.expect(200).text(), "data");
}

#[tokio::test]
async fn copy_deletion_is_undone_if_remaining_copy_is_corrupt() {
    let setup = Setup::new().set("workers.reaper.interval", "50ms");
    let node = setup.add_file_store("other").start().await;
    let id = create_in_all_stores(&node).await;
    let other_copy = node.files_in_store("other").remove(0);
    fs::remove_file(&other_copy).unwrap();
    fs::write(&other_copy, "dada").unwrap();
    let client = node.client();
    client
        .delete(&format!("/v2/stores/local/{id}"))
        .await
        .expect(204);
    wait_until("the copy is back in the record", async || {
        client.show(&id).await.field("stores").contains("local")
    })
    .await;
    assert_eq!(client.download(&id).await.expect(200).text(), "data");
}

#[tokio::test(flavor = "multi_thread")]
async fn sole_copy_blocks_node_removal() {
    let setup = || with_long_election_timeout(Setup::new()).set("workers.replicator.poll", "1d");
    let nodes = start_each(3, setup).await;
    let data = random_bytes(1000, 1);
    let mut ids = Vec::new();
    for _ in 0..15 {
        ids.push(
            nodes[0]
                .client()
                .create_active(json!({}), data.clone())
                .await,
        );
    }
    ids.sort();
    let sole = &ids[7];
    let peer = nodes_with_copy(&nodes, sole, &data)[1];
    fs::remove_file(nodes[peer].store_dir().join(sole)).unwrap();
    let refused = nodes[2].command(&["cluster", "remove", "node-0"]).await;
    refused.assert_stderr(1, &format!("the data of image {sole}"));
    let forced = nodes[2]
        .command(&["cluster", "remove", "node-0", "--lose-data"])
        .await;
    assert!(
        forced.code == Some(0) && forced.stderr.contains(sole),
        "{forced:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn simultaneous_removals_keep_one_copy() {
    let nodes = start_each(3, || with_long_election_timeout(Setup::new())).await;
    let id = nodes[0].client().create_active(json!({}), "data").await;
    let peer = nodes_with_copy(&nodes, &id, b"data")[1];
    let stays = &nodes[3 - peer];
    // A dry run counts the copies, but makes none.
    stays
        .command_ok(&["worker", "set", "replicator", "dry_run=true"])
        .await;

    let names = ["node-0".to_owned(), format!("node-{peer}")];
    let first = ["cluster", "remove", names[0].as_str()];
    let second = ["cluster", "remove", names[1].as_str()];
    let (first, second) = tokio::join!(stays.command(&first), stays.command(&second));
    let (removed, refused, kept) = if first.code == Some(0) {
        (first, second, names[1].as_str())
    } else {
        (second, first, names[0].as_str())
    };
    assert_eq!(removed.code, Some(0), "{removed:?}");
    assert!(
        refused.code == Some(1) && refused.stderr.contains(&id),
        "{refused:?}"
    );

    stays
        .command_ok(&["cluster", "remove", kept, "--lose-data"])
        .await;
    stays
        .wait_for_output(&["cluster", "status"], "images: 1 lost")
        .await;
}

#[tokio::test]
async fn missing_store_fails_check_but_keeps_node_up() {
    let mut node = with_fast_workers(Setup::new()).start().await;
    let id = node.client().create_active(json!({}), "data").await;
    let archive = node.folder().join("archive");
    let images = node.store_dir();
    node.configure_store("name", "archive");
    node.configure_store("path", archive.to_str().unwrap());
    node.write_config_file();
    let message = "store \"local\" is no longer configured, but has the only data of 1 image";
    for _ in ["running", "stopped"] {
        let check = node.command(&["check"]).await;
        assert!(check.code == Some(2) && (check.stdout + &check.stderr).contains(message));
        if node.is_running() {
            node.stop().await;
        }
    }

    node.restart().await;
    node.wait_for_log("has the only data of 1 image").await;
    let other = node.client().create_active(json!({}), "other").await;
    node.client().download(&other).await.expect(200);
    node.client().remove(&other).await.expect(204);
    node.wait_for_metric("images_unavailable", |value| value == 1.0)
        .await;
    for (command, text) in [
        ("check", message),
        ("status", "cannot be downloaded"),
        ("doctor", "is not configured"),
    ] {
        let output = node.command(&[command]).await;
        assert_contains(&output.stdout, text);
    }
    assert_eq!(node.audit().await, json!({}));
    assert_eq!(node.stored_files().len(), 1);
    node.stop().await;

    node.configure_store("name", "local");
    node.configure_store("path", images.to_str().unwrap());
    node.restart().await;
    assert_eq!(node.client().download(&id).await.expect(200).text(), "data");
    node.client().remove(&id).await.expect(204);
    node.stop().await;
    node.configure_store("name", "archive");
    node.configure_store("path", archive.to_str().unwrap());
    node.restart().await;
    node.command_ok(&["check"]).await;
}

#[tokio::test]
async fn missing_remote_store_still_fails_check_after_a_start() {
    let origin = Origin::start().await;
    let data = random_bytes(1000, 1);
    origin.put("image", &data);
    let mut node = with_http_store(Setup::new()).start().await;
    let id = node
        .client()
        .create_with_location(&origin.url("image"))
        .await;
    node.stop().await;

    let only_local = json!([{"name": "local", "type": "file", "path": node.store_dir()}]);
    node.configure("stores", toml::Value::try_from(only_local).unwrap());
    node.restart().await;
    let check = node.command(&["check"]).await;
    check.assert_stdout(2, "store \"web\"");

    node.client().remove(&id).await.expect(204);
    node.command_ok(&["check"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn images_that_cannot_be_downloaded_are_counted() {
    let setup = || {
        with_fast_workers(crate::cluster::node_local_stores::with_one_copy(
            Setup::new(),
        ))
    };
    let mut nodes = start_each(3, setup).await;
    nodes[0]
        .client()
        .create_active(json!({}), "available")
        .await;
    nodes[2]
        .client()
        .create_active(json!({}), "unavailable")
        .await;
    let wait_for = async |node: &Node, count: f64| {
        node.wait_for_metric("images_unavailable", |value| value == count)
            .await;
    };
    nodes[2].kill();
    wait_for(&nodes[0], 1.0).await;
    for command in ["status", "doctor"] {
        let output = nodes[0].command(&[command]).await;
        assert_contains(&output.stdout, "cannot be downloaded");
    }
    nodes[2].restart().await;
    wait_for(&nodes[0], 0.0).await;
}

#[tokio::test]
async fn images_in_removed_store_can_be_deleted() {
    let mut node = Setup::new().add_file_store("gone").start().await;
    let client = node.client().with_header("x-image-meta-store", "gone");
    let id = client.create_active(json!({}), "data").await;
    node.stop().await;
    let stores = json!([
        {"name": "local", "type": "file", "path": node.store_dir(), "default": true},
        {"name": "gone", "type": "http"},
    ]);
    node.configure("stores", toml::Value::try_from(stores).unwrap());
    node.restart().await;
    client.remove(&id).await.expect(204);
    node.wait_for_worker("reaper", |status| {
        status["report"]["healed"] == 1 && status["report"]["backlog"] == 0
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_waits_only_if_node_has_lost_images_file() {
    let mut nodes = start_each(3, || {
        crate::cluster::node_local_stores::with_one_copy(Setup::new())
    })
    .await;
    let id = nodes[2].client().create_active(json!({}), "data").await;
    nodes[0]
        .command_ok(&["cluster", "remove", "node-2", "--lose-data"])
        .await;
    nodes[2].kill();
    let wait_for_message = async |message: &str| {
        for asked in &nodes[..2] {
            asked
                .wait_for_output(&["cluster", "drain", "node-1", "--no-wait"], message)
                .await;
        }
    };
    wait_for_message("node-1 holds no copies").await;
    // The file is damaged, so the replicator never records it.
    fs::write(nodes[1].store_dir().join(&id), "dada").unwrap();
    wait_for_message(&format!("image {id} was only on a removed node")).await;
    nodes[0].client().remove(&id).await.expect(204);
    wait_for_message("node-1 holds no copies").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unrecorded_last_copy_blocks_node_removal() {
    let nodes = start_each(3, || {
        crate::cluster::node_local_stores::with_one_copy(Setup::new())
    })
    .await;
    let id = nodes[2].client().create_active(json!({}), "data").await;
    nodes[0]
        .command_ok(&["cluster", "remove", "node-2", "--lose-data"])
        .await;
    fs::remove_file(nodes[2].store_dir().join(&id)).unwrap();
    // The content differs, so that the replicator never records the file.
    let file = nodes[1].store_dir().join(&id);
    fs::write(&file, "dada").unwrap();
    let remove = ["cluster", "remove", "node-1"];
    let message = format!("only node-1 has the data of image {id}");
    for asked in &nodes[..2] {
        wait_until("the refusal names the image", async || {
            let refused = asked.command(&remove).await;
            assert_eq!(refused.code, Some(1), "{refused:?}");
            refused.stderr.contains(&message)
        })
        .await;
    }
    fs::remove_file(file).unwrap();
    nodes[0].wait_for_success(&remove).await;
}
