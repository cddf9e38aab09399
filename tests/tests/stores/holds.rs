//! Tests that a hold keeps and serves the data of a deleted image in each type of store.

use glimpse_tests::random_bytes;
use serde_json::json;

use crate::{
    backend::TestBackend,
    helpers::{MIB, restart_with_cold_cache, setup, uploading_to},
};

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn hold_keeps_deleted_data_in_every_store() {
    for backend in TestBackend::create_all().await {
        let mut node = setup([&backend]).start().await;
        let client = uploading_to(&node.client(), backend.kind);
        let data = random_bytes(MIB, 1);
        let held = client.create_active(json!({}), data.clone()).await;
        let without_hold = client.create_active(json!({}), "data").await;
        let path = format!("/v2/images/{held}/glimpse/v1/hold");
        let token = client
            .call("POST", &path)
            .send()
            .await
            .expect(200)
            .field("token");
        client.remove(&held).await.expect(204);
        client.remove(&without_hold).await.expect(204);
        backend.wait_for_objects_of(&without_hold, false).await;
        let holder = restart_with_cold_cache(&mut node)
            .await
            .with_header("glimpse-hold", &token);
        let frame = holder.get(&format!("{path}/chunks?at=0")).await.expect(200);
        assert!(frame.body.ends_with(&data), "{}", backend.kind);
        assert_eq!(node.command(&["hold", "end", &held]).await.code, Some(0));
        backend.wait_until_empty().await;
    }
}
