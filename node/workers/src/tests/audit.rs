//! Step-by-step tests of the store auditor.

use std::{sync::Arc, time::Duration};

use glimpse_data::testing::{Fixture, MIB, random_bytes};
use glimpse_registry::command::ImageData;
use glimpse_store::{
    StoreError,
    layers::{Operation, around},
    testing::{Fault, Faults},
};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::eager_reaper;
use crate::{
    Progress, Worker as _, copies::storage_context::StorageContext, metrics::WorkerMetrics,
    spawn_all, store_auditor::StoreAuditor,
};

fn triggered_auditor(rig: &Fixture) -> StoreAuditor {
    let mut auditor = StoreAuditor::new(StorageContext::from_services(&rig.services));
    auditor.hurry();
    auditor
}

/// Runs the auditor until it has checked the whole store, and returns the numbers of healthy and corrupt copies.
async fn finish_pass(mut auditor: StoreAuditor) -> Value {
    while auditor.step().await.unwrap() != Progress::Idle {}
    let pass = &auditor.report().details["last_pass"];
    json!([pass["sound"], pass["defective"]])
}

#[tokio::test]
async fn deletion_during_audit_is_no_defect() {
    let rig = Fixture::with(|config| config.workers.store_auditor.read_size = MIB as u64);
    let id = rig.image().await;
    rig.upload(id, random_bytes(1, 3 * MIB)).await.unwrap();
    let mut auditor = triggered_auditor(&rig);
    auditor.step().await.unwrap();
    let metrics = rig.services.metrics.group::<WorkerMetrics>();
    assert_eq!(metrics.audit_bytes.get(), MIB as u64);
    rig.services.registry.delete_image(id, None).await.unwrap();
    eager_reaper(&rig).step().await.unwrap();
    assert_eq!(finish_pass(auditor).await, json!([0, 0]));
}

#[tokio::test]
async fn recorded_hashes_detect_corruption_without_manifest() {
    for has_os_hash in [true, false] {
        let rig = Fixture::open();
        let id = rig.image().await;
        rig.upload(id, "data").await.unwrap();
        let image = rig.record(id);
        let data = ImageData {
            checksum: if has_os_hash {
                None
            } else {
                image.checksum.clone()
            },
            os_hash_algo: if has_os_hash {
                image.os_hash_algo.clone()
            } else {
                None
            },
            os_hash_value: if has_os_hash {
                image.os_hash_value.clone()
            } else {
                None
            },
            manifest: None,
            ..ImageData::from_image(&image)
        };
        let registry = &rig.services.registry;
        let attributes = image.attributes.clone();
        registry
            .set_data(id, image.version, attributes, data, None)
            .await
            .unwrap();
        assert_eq!(rig.record(id).manifest, None);
        assert_eq!(finish_pass(triggered_auditor(&rig)).await, json!([1, 0]));
        std::fs::write(&rig.store_files()[0], "date").unwrap();
        assert_eq!(finish_pass(triggered_auditor(&rig)).await, json!([0, 1]));
    }
}

/// Simulates a restarted auditor that rechecks one finding.
async fn recheck_finding(rig: &Fixture) {
    let mut holdings = StorageContext::from_services(&rig.services);
    let config = &mut Arc::get_mut(&mut holdings).unwrap().config.store_auditor;
    (config.recheck_delay, config.checkpoint_interval) = (Duration::ZERO, Duration::ZERO);
    StoreAuditor::new(holdings).step().await.unwrap();
}

/// Creates a node with two images, where reading the first one hits `fault`.
async fn node_with_read_fault(fault: Fault) -> (Fixture, Arc<Faults>) {
    let faults = Arc::<Faults>::default();
    let rig = Fixture::with_wrapped_store(|store| around(store, Arc::clone(&faults)), |_| {});
    for _ in 0..2 {
        rig.upload(rig.image().await, "data").await.unwrap();
    }
    faults.plan(Operation::Get, [fault]);
    (rig, faults)
}

#[tokio::test]
async fn audit_suspicion_from_transient_error_clears_on_recheck() {
    let (rig, _) = node_with_read_fault(Fault::Fails(StoreError::NotFound)).await;
    assert_eq!(finish_pass(triggered_auditor(&rig)).await, json!([1, 1]));
    let metrics = rig.services.metrics.group::<WorkerMetrics>();
    let found = || (metrics.audit_suspected.get(), metrics.audit_defective.get());
    assert_eq!(found(), (1, 0));
    recheck_finding(&rig).await;
    assert_eq!(found(), (0, 0));
}

#[tokio::test]
async fn hung_audit_read_does_not_block_shutdown() {
    let (rig, faults) = node_with_read_fault(Fault::Hangs).await;
    let shutdown = CancellationToken::new();
    let workers = spawn_all(&rig.services, &shutdown);
    workers
        .controls()
        .iter()
        .for_each(|worker| worker.request_run());
    rig.wait_until("it hangs", async || faults.remaining() == 0)
        .await;
    shutdown.cancel();
    tokio::time::timeout(Duration::from_secs(60), workers.stopped())
        .await
        .unwrap();
}

#[tokio::test]
async fn audit_marks_image_lost_until_recheck_succeeds() {
    let faults = Arc::<Faults>::default();
    let rig = Fixture::with_wrapped_store(
        |store| around(store, Arc::clone(&faults)),
        |config| config.workers.store_auditor.max_findings = 1,
    );
    let (unread, lost) = (rig.image().await, rig.image().await);
    for id in [unread, lost] {
        rig.upload(id, "data").await.unwrap();
    }
    let errors = [
        StoreError::unavailable("away"),
        StoreError::NotFound,
        StoreError::NotFound,
    ];
    faults.plan(Operation::Get, errors.map(Fault::Fails));
    finish_pass(triggered_auditor(&rig)).await;
    recheck_finding(&rig).await;
    let metrics = rig.services.metrics.group::<WorkerMetrics>();
    assert_eq!(metrics.audit_defective.get(), 1);
    assert!(rig.record(lost).is_lost() && !rig.record(unread).is_lost());
    recheck_finding(&rig).await;
    let metrics = rig.services.metrics.group::<WorkerMetrics>();
    assert_eq!(metrics.audit_defective.get(), 0);
    assert!(!rig.record(lost).is_lost());
}

#[tokio::test]
async fn unreadable_copy_is_reported_and_marked_only_once_it_is_removed() {
    let fault = Fault::Fails(StoreError::unavailable("a bad sector"));
    let (rig, faults) = node_with_read_fault(fault.clone()).await;
    finish_pass(triggered_auditor(&rig)).await;
    faults.plan(Operation::Get, [fault]);
    recheck_finding(&rig).await;
    let id = rig
        .services
        .registry
        .read_local()
        .images_from(0, 1)
        .unwrap()[0]
        .id;
    let metrics = rig.services.metrics.group::<WorkerMetrics>();
    assert_eq!(metrics.audit_defective.get(), 1);
    assert!(!rig.record(id).is_lost());

    std::fs::remove_file(rig.dir.path().join("images").join(id.to_string())).unwrap();
    for _ in 0..2 {
        recheck_finding(&rig).await;
    }
    assert!(rig.record(id).is_lost());
}
