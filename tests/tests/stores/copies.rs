//! Tests for an image in several stores: how copies are added and removed, and which copy is read.

use glimpse_tests::{Client, Fault};
use serde_json::json;

use crate::{
    backend::TestBackend,
    helpers::{
        assert_read_once, assert_serves, import, import_to_all_stores, multipart_data,
        restart_with_cold_cache, setup, small_data,
    },
};

async fn stores_of(client: &Client, id: &str) -> Vec<String> {
    let all = client.show(id).await.field("stores");
    let mut all: Vec<_> = all.split(',').map(str::to_owned).collect();
    all.sort();
    all
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn download_uses_preferred_or_highest_weight_store() {
    let [rbd, s3, swift] = TestBackend::create_all().await;
    let backends = [
        rbd.with_setting("weight", 1),
        s3.with_setting("weight", 3),
        swift.with_setting("weight", 2),
    ];
    let mut node = setup(&backends).start().await;
    let data = multipart_data();
    let id = import_to_all_stores(&node.client(), &data).await;
    for (query, store) in [
        ("", "s3"),
        ("?prefer=rbd,s3", "rbd"),
        ("?prefer=swift", "swift"),
    ] {
        let client = restart_with_cold_cache(&mut node).await;
        let response = client.get(&format!("/v2/images/{id}/file{query}")).await;
        assert!(response.expect(200).body == data, "{store}");
        assert_read_once(&node, store, data.len()).await;
    }
    node.client().remove(&id).await.expect(204);
    for backend in &backends {
        backend.wait_until_empty().await;
    }
    node.wait_for_file_count(0).await;
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn image_moves_through_all_stores() {
    let backends = TestBackend::create_all().await;
    let mut node = setup(&backends).start().await;
    let data = multipart_data();
    let id = node.client().create_active(json!({}), data.clone()).await;
    for (from, into) in [
        ("local", "rbd"),
        ("rbd", "s3"),
        ("s3", "swift"),
        ("swift", "local"),
    ] {
        let client = restart_with_cold_cache(&mut node).await;
        let copy = json!({"method": {"name": "copy-image"}, "stores": [into]});
        client.import(&id, copy).await.expect(202);
        let task = client.wait_for_task(&id).await;
        assert_eq!(task["status"], "success", "{task}");
        let old = format!("/v2/stores/{from}/{id}");
        client.delete(&old).await.expect(204);
        assert_eq!(stores_of(&client, &id).await, [into]);
    }
    for backend in &backends {
        backend.wait_until_empty().await;
    }
    assert_serves(&restart_with_cold_cache(&mut node).await, &id, &data).await;
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn import_rolls_back_only_if_all_stores_required() {
    let backends = TestBackend::create_all().await;
    let [rbd, s3, swift] = &backends;
    let node = setup(&backends).start().await;
    let data = small_data();
    let client = node.client();
    swift.proxy().fail_after(Fault::Cut, 0);

    let (id, task) = import(&client, &data, true).await;
    assert_eq!(task["status"], "failure");
    assert_ne!(client.show(&id).await.field("status"), "active");
    rbd.wait_until_empty().await;
    s3.wait_until_empty().await;
    node.wait_for_file_count(0).await;

    let (id, task) = import(&client, &data, false).await;
    assert_eq!(task["status"], "success", "{task}");
    assert_eq!(stores_of(&client, &id).await, ["local", "rbd", "s3"]);
    let failed = client.show(&id).await.field("os_glance_failed_import");
    assert_eq!(failed, "swift");
    assert_serves(&client, &id, &data).await;
}
