//! Tests `glimpse store raw-copies`.

use glimpse_tests::{Node, samples, sparse_disk};
use serde_json::{Value, json};

use super::{Pool, image_name, run_json, upload_qcow2};
use crate::{backend::run_tool, helpers::location};

/// Uploads `sparse_disk(seed)` as a qcow2 image. Returns its ID and the location of its raw copy.
async fn image_with_copy(node: &Node, seed: u64) -> (String, String) {
    let id = upload_qcow2(&node.client(), samples::qcow2_of_disk(&sparse_disk(seed))).await;
    let url = location(&node.raw_view_client(), &id).await;
    (id, url)
}

#[tokio::test]
#[ignore = "needs Ceph: cargo xtask test --stage stores"]
async fn unused_copies_are_removed_beside_a_running_node() {
    let pool = Pool::new().await;
    let node = pool.setup().start().await;
    let (cloned, cloned_url) = image_with_copy(&node, 1).await;
    let (unused, unused_url) = image_with_copy(&node, 2).await;
    let (other, _) = image_with_copy(&node, 3).await;
    pool.clone_in_format(&cloned_url, "volume", 2).await;

    let listed = run_json(&node, &["store", "raw-copies"]).await;
    let copies = listed["copies"].as_array().unwrap();
    assert_eq!(copies.len(), 3, "{listed}");
    for copy in copies {
        let id = copy["image"].as_str().unwrap();
        assert_eq!(json!(pool.copies_of(id).await), json!([copy["rbd_name"]]));
        assert_eq!(copy["clone_count"], u64::from(id == cloned));
        assert!(copy["used_bytes"].as_u64().unwrap() >= 1_500_000, "{copy}");
    }

    node.command_ok(&["store", "raw-copies", &unused, "--remove", "all"])
        .await;
    assert!(pool.copies_of(&unused).await.is_empty());
    assert_eq!(pool.copies_of(&other).await.len(), 1);
    node.command_ok(&["store", "raw-copies", "--remove", "unused"])
        .await;
    assert!(pool.copies_of(&other).await.is_empty());
    assert_eq!(pool.copies_of(&cloned).await, [image_name(&cloned_url)]);

    // The node still has the records, but neither counts the copies nor gives them to a consumer.
    let usage = run_json(&node, &["usage"]).await;
    assert_eq!(usage["raw_copies"]["rbd"]["copies"], 1, "{usage}");
    let usage = run_json(&node, &["usage", &unused]).await;
    assert_eq!(usage["objects"].as_array().unwrap().len(), 1, "{usage}");
    let url = location(&node.raw_view_client(), &unused).await;
    assert_ne!(url, unused_url);
    pool.clone_from(&url, "disk").await;
    assert!(pool.read("disk").await == sparse_disk(2));
}

#[tokio::test]
#[ignore = "needs Ceph: cargo xtask test --stage stores"]
async fn removing_all_copies_keeps_the_data_of_clones_of_both_formats() {
    let pool = Pool::new().await;
    let mut node = pool.setup().start().await;
    let (old_format, old_url) = image_with_copy(&node, 1).await;
    let (new_format, new_url) = image_with_copy(&node, 2).await;
    pool.clone_in_format(&old_url, "old", 1).await;
    pool.clone_in_format(&new_url, "new", 2).await;
    node.stop().await;
    // A node that is killed during a conversion leaves a copy without a snapshot.
    let name = &pool.backend.name;
    let unfinished = format!("{name}/glimpse_raw.{new_format}-00000000000000ff");
    run_tool(&format!("rbd create --size 1M {unfinished}")).await;

    let remove_all = ["store", "raw-copies", "--remove", "all", "-o", "json"];
    let output = node.command(&remove_all).await;
    assert_eq!(output.code, Some(1), "{output:?}");
    let report: Value = serde_json::from_str(&output.stdout).unwrap();
    let [error] = &report["errors"].as_array().unwrap()[..] else {
        panic!("{report}");
    };
    let error = error.as_str().unwrap();
    assert!(
        error.contains(&old_format) && error.contains("rbd flatten"),
        "{error}"
    );
    assert!(pool.copies_of(&new_format).await.is_empty());
    assert_eq!(pool.copies_of(&old_format).await, [image_name(&old_url)]);

    run_tool(&format!("rbd flatten --no-progress {name}/old")).await;
    node.command_ok(&remove_all).await;
    assert!(pool.copies_of(&old_format).await.is_empty());
    assert!(pool.read("old").await == sparse_disk(1));
    assert!(pool.read("new").await == sparse_disk(2));
    node.restart().await;
    node.client().download(&old_format).await.expect(200);

    // Ceph frees the copy in the trash together with its last clone.
    run_tool(&format!("rbd rm {name}/new")).await;
    assert_eq!(run_tool(&format!("rbd trash ls --all {name}")).await, "");
}
