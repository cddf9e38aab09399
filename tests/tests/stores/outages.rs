//! Tests for storage servers that go down, hang and recover.

use glimpse_tests::{Fault, eventually};
use serde_json::{Value, json};
use tempfile::NamedTempFile;

use crate::{
    backend::{TestBackend, run_tool, server_variable},
    helpers::{
        MIB, assert_serves, bytes_read_from, import_to_all_stores, multipart_data,
        restart_with_cold_cache, setup, small_data, uploading_to, wait_for_store_state,
    },
};

/// Injects a fault into the connection to the first store during a download, which must continue from the second.
/// Returns the number of failed calls to the first store.
async fn fail_over(first: TestBackend, second: TestBackend, fault: Fault) -> f64 {
    let first = first.with_setting("weight", 2);
    let second = second.with_setting("weight", 1);
    // Fetch one chunk at a time, so that some chunks are complete before the fault.
    let setup = setup([&first, &second]).set("cache.max_fills", 1);
    let mut node = setup.start().await;
    let data = multipart_data();
    let id = import_to_all_stores(&node.client(), &data).await;
    let client = restart_with_cold_cache(&mut node).await;
    first.proxy().fail_after(fault, 7 * MIB as u64 / 2);
    assert!(client.download(&id).await.expect(200).body == data);
    for store in [first.kind, second.kind] {
        assert!(bytes_read_from(&node, store).await > 0, "{store}");
    }
    node.metric_with_labels("store_failures_total", &[first.kind])
        .await
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn download_fails_over_to_next_copy() {
    assert!(
        fail_over(
            TestBackend::s3().await,
            TestBackend::swift().await,
            Fault::Cut
        )
        .await
            > 0.0
    );
    assert!(
        fail_over(
            TestBackend::swift().await,
            TestBackend::rbd().await,
            Fault::Cut
        )
        .await
            > 0.0
    );
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn download_hedges_against_hung_store() {
    let first = TestBackend::s3().await.with_setting("hedge_after", "3s");
    let failures = fail_over(first, TestBackend::swift().await, Fault::Stall).await;
    assert_eq!(failures, 0.0);
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn hung_rbd_pool_blocks_neither_downloads_nor_shutdown() {
    let rbd = TestBackend::rbd()
        .await
        .with_setting("weight", 1)
        .with_setting("hedge_after", "100ms");
    let mut node = setup([&rbd]).start().await;
    let data = multipart_data();
    let id = import_to_all_stores(&node.client(), &data).await;
    let client = restart_with_cold_cache(&mut node).await;
    // Make the pool hang: it requires a second replica, which the single OSD cannot provide.
    for key in ["size", "min_size"] {
        run_tool(&format!("ceph osd pool set {} {key} 2", rbd.name)).await;
    }
    let ask = async |args: &str, field: &str| {
        let reported: Value = run_tool(&format!("ceph {args} -f json"))
            .await
            .parse()
            .unwrap();
        reported[field].as_str().unwrap().to_owned()
    };
    let group = ask(&format!("osd map {} any", rbd.name), "pgid").await;
    eventually("the OSD has heard of that", async || {
        let state = ask(&format!("pg {group} query"), "state").await;
        state.contains("peered").then_some(())
    })
    .await;
    assert_serves(&client, &id, &data).await;
    assert!(bytes_read_from(&node, "rbd").await < data.len());
    assert_eq!(node.metric("store_failures_total").await, 0.0);
    assert_eq!(node.stop().await.code(), Some(0));
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn node_starts_with_unavailable_stores() {
    let mut backends = TestBackend::create_all()
        .await
        .map(|backend| backend.with_setting("probe_interval", "300ms"));
    let ceph_conf = NamedTempFile::new().unwrap();
    let real = std::fs::read_to_string(server_variable("RBD_STORE_CEPH_CONF")).unwrap();
    std::fs::write(&ceph_conf, real.replace("127.0.0.1", "127.0.0.2")).unwrap();
    let [rbd, s3, swift] = &mut backends;
    rbd.set_key("ceph_conf", ceph_conf.path().to_str().unwrap());
    rbd.store["timeout"] = json!("2s");
    rbd.store["retries"] = json!(0);
    s3.proxy().fail_after(Fault::Cut, 0);
    swift.proxy().fail_after(Fault::Cut, 0);

    let node = setup(&backends).start().await;
    node.client().create_active(json!({}), small_data()).await;
    for backend in &backends {
        wait_for_store_state(&node, backend.kind, false).await;
        let client = uploading_to(&node.client(), backend.kind);
        let id = client.create_queued(json!({})).await;
        client.upload(&id, "data").await.expect(503);
        match backend.kind {
            "rbd" => std::fs::write(&ceph_conf, &real).unwrap(),
            _ => backend.proxy().end_outage(),
        }
        wait_for_store_state(&node, backend.kind, true).await;
        client.wait_for_status(&id, "queued").await;
        // Retry, because such a short timeout can also expire on a busy machine and leave an image in `saving` for a
        // while.
        eventually("an upload is taken", async || {
            let id = client.create_queued(json!({})).await;
            (client.upload(&id, "data").await.status == 204).then_some(())
        })
        .await;
    }
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn node_starts_without_ceph_library() {
    let rbd = TestBackend::rbd().await;
    let folder = tempfile::tempdir().unwrap();
    // The loader finds this empty library first and does not search further.
    std::fs::write(folder.path().join("librbd.so.1"), "").unwrap();
    let setup = setup([&rbd]).env("LD_LIBRARY_PATH", folder.path().to_str().unwrap());
    let node = setup.start().await;
    wait_for_store_state(&node, "rbd", false).await;
    node.wait_for_log("librbd.so.1 of Ceph 15 or later is not installed")
        .await;
    node.client().create_active(json!({}), small_data()).await;
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn doctor_names_ceph_key_that_may_be_too_new() {
    let mut rbd = TestBackend::rbd().await;
    let key = format!("AgAAAAAAAAAAACAA{}=", "A".repeat(43));
    let monitors = run_tool("ceph-conf mon_host").await;
    let conf = NamedTempFile::new().unwrap();
    let text = format!("[global]\nmon_host = {monitors}\nkey = {key}\n");
    std::fs::write(conf.path(), text).unwrap();
    rbd.store["rbd"]["ceph_conf"] = json!(conf.path());

    let node = setup([&rbd]).start().await;
    let report = eventually("doctor's advice on the key", async || {
        let report = node.command(&["doctor", "node"]).await.stdout;
        report.contains("aes256k").then_some(report)
    })
    .await;
    assert!(
        report.contains("19.2.6") && !report.contains(&key),
        "{report}"
    );
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn store_operations_recover_after_outage() {
    let s3 = TestBackend::s3()
        .await
        .with_setting("probe_interval", "100ms");
    let mut node = setup([&s3]).start().await;
    let data = small_data();
    let client = uploading_to(&node.client(), "s3");
    let kept = client.create_active(json!({}), data.clone()).await;
    let deleted = client.create_active(json!({}), small_data()).await;
    let client = restart_with_cold_cache(&mut node).await;

    s3.proxy().fail_after(Fault::Cut, 0);
    wait_for_store_state(&node, "s3", false).await;
    client.download(&kept).await.expect(503);
    client.remove(&deleted).await.expect(204);
    s3.proxy().end_outage();
    wait_for_store_state(&node, "s3", true).await;
    s3.wait_for_objects_of(&deleted, false).await;
    assert_serves(&client, &kept, &data).await;
}
