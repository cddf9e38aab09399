//! Tests scheduled snapshots in RBD, S3 and Swift.

use glimpse_tests::Node;
use serde_json::{Value, json};

use crate::{
    backend::TestBackend,
    helpers::{add_location, assert_serves, post_location, setup, small_data, uploading_to},
};

async fn wait_for_snapshots(node: &Node, count: u64) {
    node.wait_for_worker("snapshotter", |status| status["report"]["passes"] == count)
        .await;
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn remote_snapshot_restores_lost_node() {
    for backend in &TestBackend::create_all().await {
        let mut node = setup([backend])
            .set("workers.snapshotter.schedule", "0 0 29 2 *")
            .set("workers.snapshotter.store", backend.kind)
            .set("workers.snapshotter.keep", 1)
            .start()
            .await;
        wait_for_snapshots(&node, 1).await;
        let client = node.client();
        let data = small_data();
        let id = uploading_to(&client, backend.kind)
            .create_active(json!({}), data.clone())
            .await;
        node.command_ok(&["worker", "run", "snapshotter"]).await;
        wait_for_snapshots(&node, 2).await;
        node.command_ok(&["doctor", "orphans", "snapshots"]).await;
        let status = node.wait_for_worker("snapshotter", |_| true).await;
        let name = status["report"]["details"]["newest"].as_str().unwrap();
        let other = client.create_queued(json!({})).await;
        let url = backend.url(name).await;
        add_location(&client, &other, backend.kind, &url)
            .await
            .expect(400);
        post_location(&client, &other, &url).await.expect(403);

        node.kill();
        std::fs::remove_dir_all(node.data_dir()).unwrap();
        let listed = node
            .command_ok(&["cluster", "snapshot", "list", "-o", "json"])
            .await;
        let listed: Vec<Value> = serde_json::from_str(&listed).unwrap();
        assert!(listed.len() == 1 && listed[0]["name"] == name, "{listed:?}");
        node.command_ok(&["cluster", "snapshot", "fetch", name, "fetched"])
            .await;
        node.command_ok(&["cluster", "snapshot", "restore", "fetched"])
            .await;
        node.restart().await;
        assert_serves(&node.client(), &id, &data).await;
    }
}
