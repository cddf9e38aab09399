//! Tests that a failed upload leaves nothing on the storage server, and that the cleanup never removes another
//! service's objects.

use futures_util::future::{join_all, select_all};
use glimpse_tests::{Fault, Node, eventually};
use serde_json::json;

use crate::{
    backend::TestBackend,
    helpers::{
        FIRST_PART_BYTES, assert_serves, finish_upload, multipart_data, restart_with_cold_cache,
        setup, small_data, start_stalled_upload, uploading_to,
    },
};

/// Starts a node that scans its stores constantly and removes orphans immediately.
async fn start_with_fast_orphan_scan(backends: &[TestBackend]) -> Node {
    let setup = setup(backends).set("workers.reaper.sweep_interval", "1s");
    setup
        .set("workers.reaper.orphan_grace", "1ms")
        .start()
        .await
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn client_disconnect_leaves_no_objects() {
    let backends = TestBackend::create_all().await;
    let node = setup(&backends).start().await;
    for backend in &backends {
        let (id, upload) =
            start_stalled_upload(&node, backend.kind, &multipart_data(), FIRST_PART_BYTES).await;
        backend.wait_for_objects_of(&id, true).await;
        drop(upload);
        node.client().wait_for_status(&id, "queued").await;
        backend.wait_until_empty().await;
        let client = uploading_to(&node.client(), backend.kind);
        client.upload(&id, small_data()).await.expect(204);
    }
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn store_outage_during_upload_leaves_no_objects() {
    let backends = [TestBackend::s3().await, TestBackend::swift().await];
    let node = start_with_fast_orphan_scan(&backends).await;
    let data = multipart_data();
    for backend in &backends {
        let (id, upload) = start_stalled_upload(&node, backend.kind, &data, FIRST_PART_BYTES).await;
        backend.wait_for_objects_of(&id, true).await;
        backend.proxy().fail_after(Fault::Cut, 0);
        finish_upload(upload, &data[FIRST_PART_BYTES..], 503).await;
        backend.proxy().end_outage();
        node.client().wait_for_status(&id, "queued").await;
        backend.wait_until_empty().await;
    }
}

/// Kills a node during uploads at three stages: just started, after the first stored part, and while finishing.
async fn kill_within_uploads(backend: &TestBackend) {
    let mut node = start_with_fast_orphan_scan(std::slice::from_ref(backend)).await;
    let data = multipart_data();
    let last = data.len() - 1;
    let points = [3, FIRST_PART_BYTES, last, last, last];
    let mut uploads =
        join_all(points.map(|sent| start_stalled_upload(&node, backend.kind, &data, sent))).await;
    backend.wait_for_objects_of(&uploads[1].0, true).await;
    for (_, upload) in &mut uploads[2..] {
        upload.send(&data[last..]).await;
    }
    // When the first upload completes, the others are at arbitrary points in their final steps.
    let responses = uploads
        .iter_mut()
        .map(|(_, upload)| Box::pin(upload.read_head()));
    let (response, through, _) = select_all(responses).await;
    node.kill();
    let response = response.unwrap();
    assert!(response.starts_with("HTTP/1.1 204"), "{response}");

    node.restart().await;
    for (number, (id, _)) in uploads.iter().enumerate() {
        let status = eventually("the upload is settled", async || {
            let status = node.client().show(id).await.field("status");
            (status != "saving").then_some(status)
        });
        if status.await == "active" || number == through {
            assert_serves(&restart_with_cold_cache(&mut node).await, id, &data).await;
            node.client().remove(id).await.expect(204);
        }
    }
    backend.wait_until_empty().await;
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn kill_during_uploads_leaves_no_partial_objects() {
    // Allow more retries, because the servers may briefly reject some of these concurrent uploads.
    let backends = TestBackend::create_all()
        .await
        .map(|backend| backend.with_setting("retries", 8));
    join_all(backends.iter().map(kill_within_uploads)).await;
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn object_written_by_other_software_is_never_removed() {
    let backends = TestBackend::create_all().await;
    let node = start_with_fast_orphan_scan(&backends).await;
    let stays = async |backend: &TestBackend| {
        let client = uploading_to(&node.client(), backend.kind);
        let id = client.create_queued(json!({})).await;
        backend.put(&id, &small_data()).await;
        let before = backend.stored_objects().await;
        client.upload(&id, "data").await.expect(409);
        wait_for_two_scans(&node, backend.kind).await;
        client.remove(&id).await.expect(204);
        wait_for_two_scans(&node, backend.kind).await;
        assert_eq!(backend.stored_objects().await, before, "{}", backend.kind);
    };
    join_all(backends.iter().map(stays)).await;
}

/// Waits for two orphan scans: the first would flag an object, and the second would remove it.
async fn wait_for_two_scans(node: &Node, store: &str) {
    /// More list calls than two scans of a store with one object need.
    const CALLS: f64 = 12.0;
    let lists = async || {
        node.metric_with_labels("store_calls_total", &[store, "list"])
            .await
    };
    let enough = lists().await + CALLS;
    eventually("two searches", async || {
        (lists().await > enough).then_some(())
    })
    .await;
}
