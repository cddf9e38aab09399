//! Tests that a cluster's auditors detect objects that third parties have changed or removed on the storage servers.

use futures_util::future::join_all;
use glimpse_tests::{Fault, free_port, random_bytes};
use serde_json::{Value, json};

use crate::{
    backend::TestBackend,
    helpers::{MIB, multipart_data, setup, uploading_to, wait_for_store_state},
};

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn cluster_audit_finds_every_remote_defect() {
    let backends = TestBackend::create_all().await;
    let ports = [free_port(), free_port()];
    let start = |number| {
        setup(&backends)
            .set("registry.election_ticks", 30)
            .set("workers.store_auditor.read_size", "2MiB")
            .set("workers.store_auditor.recheck_delay", "50ms")
            .set("workers.store_auditor.checkpoint_interval", "100ms")
            // Effectively disable the replicator, so that the defects are not repaired.
            .set("workers.replicator.poll", "1d")
            .member(&ports, number)
            .start()
    };
    let nodes = join_all([0, 1].map(start)).await;
    let spoil = async |backend: &TestBackend, defect, size: Option<usize>| {
        let client = uploading_to(&nodes[0].client(), backend.kind);
        let id = client.create_active(json!({}), random_bytes(MIB, 1)).await;
        backend.remove(&id).await;
        if let Some(size) = size {
            backend.put(&id, &random_bytes(size, 2)).await;
        }
        (id, defect)
    };
    let fill = async |backend: &TestBackend| {
        let client = uploading_to(&nodes[1].client(), backend.kind);
        client.create_active(json!({}), multipart_data()).await;
        client.create_active(json!({}), "").await;
        let methods = [
            ("missing", None),
            ("wrong_size", Some(MIB - 1)),
            ("corrupt", Some(MIB)),
        ];
        join_all(methods.map(|(defect, size)| spoil(backend, defect, size))).await
    };
    let expected = join_all(backends.iter().map(fill)).await.concat();

    let mut found = Vec::new();
    let mut sound = 0;
    for node in &nodes {
        // A read makes sure that the node has caught up on all images.
        node.client().get("/v2/images").await.expect(200);
        found.extend(node.audit().await.as_object().unwrap().clone());
        let status = node.wait_for_worker("store-auditor", |_| true).await;
        sound += status["report"]["details"]["last_pass"]["sound"]
            .as_u64()
            .unwrap();
    }
    assert_eq!((found.len(), sound), (9, 6), "{found:?}");
    assert_eq!(Value::from_iter(found), Value::from_iter(expected));
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn audit_wait_for_unavailable_store_is_bounded() {
    for (timeout, unchecked) in [("1h", 0), ("0s", 1)] {
        let backend = TestBackend::s3().await.with_setting("probe_interval", "1s");
        let node = setup([&backend])
            .set("workers.store_auditor.outage_timeout", timeout)
            .set("workers.store_auditor.checkpoint_interval", "100ms")
            .start()
            .await;
        uploading_to(&node.client(), "s3")
            .create_active(json!({}), "data")
            .await;
        backend.proxy().fail_after(Fault::Cut, 0);
        wait_for_store_state(&node, "s3", false).await;
        node.command(&["worker", "run", "store-auditor"]).await;
        node.wait_for_worker("store-auditor", |status| {
            status["report"]["details"]["pass"].is_object() || status["report"]["passes"] == 1
        })
        .await;
        backend.proxy().end_outage();
        let status = node
            .wait_for_worker("store-auditor", |status| status["report"]["passes"] == 1)
            .await;
        let pass = &status["report"]["details"]["last_pass"];
        assert_eq!(pass["unchecked"], unchecked);
        assert_eq!(pass["sound"], 1 - unchecked);
    }
}
