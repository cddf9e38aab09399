//! Tests the reaper with a real registry and store.

use std::{
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use glimpse_config::ReaperConfig;
use glimpse_data::{
    records::{removed_locations, stored_boots::StoredBoots},
    testing::Fixture,
};
use glimpse_model::{image::UploadId, status::Status};
use glimpse_protocol::boot_set::Report;
use glimpse_registry::command::Command;
use glimpse_store::{
    StoreError,
    layers::{Call, Layer, Operation, around},
};
use tokio::sync::Barrier;

use super::eager_reaper;
use crate::{
    Worker,
    framework::notes,
    reaper::{Reaper, diagnose_stores},
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn boot_records_are_deleted_with_image() {
    let rig = Fixture::open();
    let (registry, id) = (&rig.services.registry, rig.image().await);
    let notes = || registry.read_local().notes_under("boots/", 10).unwrap();
    rig.upload(id, "data").await.unwrap();
    let report = Report {
        chunks: vec![0],
        ..Report::default()
    };
    let record = |boots: &mut StoredBoots| assert!(boots.record(None, &report, 1));
    StoredBoots::update(registry, id, record).await.unwrap();
    assert_eq!(notes().len(), 1);
    registry.delete_image(id, None).await.unwrap();
    eager_reaper(&rig).step().await.unwrap();
    assert_eq!(notes(), []);

    // A report may be written after the reaper has removed the data.
    StoredBoots::update(registry, id, record).await.unwrap();
    eager_reaper(&rig).step().await.unwrap();
    assert_eq!(notes(), []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reaper_spares_moved_or_renamed_store() {
    let rig = Fixture::open();
    let id = rig.image().await;
    rig.upload(id, "data").await.unwrap();
    let before = rig.store_files();
    let dir = rig.stop().await;
    // Simulate moving the data directory and renaming the store.
    let elsewhere = tempfile::tempdir().unwrap();
    for folder in ["registry", "images", "manifests"] {
        let from = dir.path().join(folder);
        let to = elsewhere.path().join(folder);
        std::fs::rename(from, to).unwrap();
    }
    let rig = Fixture::open_in(elsewhere, "renamed", |store| store, |_| {});
    let mut reaper = eager_reaper(&rig);
    for _ in 0..3 {
        reaper.step().await.unwrap();
    }
    let names = |files: &[PathBuf]| -> Vec<_> {
        files
            .iter()
            .map(|path| path.file_name().unwrap().to_owned())
            .collect()
    };
    assert_eq!(names(&rig.store_files()), names(&before));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_deletion_does_not_block_queue() {
    let rig = Fixture::open();
    let mut images = Vec::new();
    for _ in 0..7 {
        let id = rig.image().await;
        rig.upload(id, "data").await.unwrap();
        images.push(id);
    }
    let (last, stuck) = images.split_last().unwrap();
    let images = rig.dir.path().join("images");
    for id in stuck {
        // Replace the object with a directory, so that every attempt to delete it fails.
        std::fs::remove_file(images.join(id.to_string())).unwrap();
        std::fs::create_dir_all(images.join(id.to_string()).join("full")).unwrap();
        rig.services.registry.delete_image(*id, None).await.unwrap();
    }
    rig.services
        .registry
        .delete_image(*last, None)
        .await
        .unwrap();
    let config = ReaperConfig {
        max_failures: 1,
        batch: 2,
        ..ReaperConfig::default()
    };
    let mut reaper = Reaper::from_services(Arc::clone(&rig.services), config);
    for _ in 0..8 {
        reaper.step().await.unwrap();
    }
    assert!(!images.join(last.to_string()).exists());
    let view = rig.services.registry.read().await.unwrap();
    assert_eq!(view.pending_deletes(0, 10).unwrap().len(), stuck.len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retained_data_does_not_hide_an_overdue_deletion() {
    let rig = Fixture::with(|config| {
        config.workers.reaper.keep_deleted = Duration::from_hours(1);
        config.workers.reaper.batch = 1;
        config.workers.reaper.overdue = Duration::ZERO;
    });
    let retained = rig.image().await;
    let overdue = rig.image().await;
    for id in [retained, overdue] {
        rig.upload(id, "data").await.unwrap();
    }
    removed_locations::retain(&rig.services, &rig.record(retained), &[])
        .await
        .unwrap();
    for id in [retained, overdue] {
        rig.services.registry.delete_image(id, None).await.unwrap();
    }

    let mut findings = diagnose_stores(&rig.services).await.unwrap();

    findings.retain(|finding| finding.message.contains("overdue"));
    assert_eq!(findings.len(), 1, "{findings:?}");
    assert!(findings[0].subject.contains(&overdue.to_string()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sweep_removes_failed_upload_data() {
    let rig = Fixture::open();
    let mut reaper = eager_reaper(&rig);
    reaper.step().await.unwrap();
    std::fs::write(rig.dir.path().join("images/.upload-k-1"), "left").unwrap();
    reaper.step().await.unwrap();
    assert_eq!(rig.store_files(), Vec::<PathBuf>::new());
}

/// Makes each delete wait at a barrier twice, so that the test can act before it proceeds.
struct GatedStore(Barrier);

#[async_trait::async_trait]
impl Layer for GatedStore {
    async fn once<T: Send>(
        &self,
        operation: Operation,
        call: Call<'_, T>,
    ) -> Result<T, StoreError> {
        if operation == Operation::Delete {
            self.0.wait().await;
            self.0.wait().await;
        }
        call.await
    }
}

#[tokio::test]
async fn pause_stops_reaper_mid_queue() {
    let gate = Arc::new(GatedStore(Barrier::new(2)));
    let rig = Fixture::with_wrapped_store(|store| around(store, Arc::clone(&gate)), |_| {});
    for _ in 0..3 {
        let id = rig.image().await;
        rig.upload(id, "data").await.unwrap();
        rig.services.registry.delete_image(id, None).await.unwrap();
    }
    let pause = async {
        gate.0.wait().await;
        notes::set_paused(&rig.services.registry, Reaper::NAME, true)
            .await
            .unwrap();
        gate.0.wait().await;
        gate.0.wait().await;
    };
    let mut reaper = eager_reaper(&rig);
    tokio::select! {
        stepped = reaper.step() => assert!(stepped.is_ok()),
        () = pause => panic!("it went on"),
    }
    assert_eq!((rig.store_files().len(), rig.queued_deletes()), (2, 2));
}

#[tokio::test]
async fn shutdown_stops_reaper_mid_queue() {
    let gate = Arc::new(GatedStore(Barrier::new(2)));
    let node = Fixture::with_wrapped_store(|store| around(store, Arc::clone(&gate)), |_| {});
    for _ in 0..3 {
        let id = node.image().await;
        node.upload(id, "data").await.unwrap();
        node.services.registry.delete_image(id, None).await.unwrap();
    }
    let shutdown = tokio_util::sync::CancellationToken::new();
    let workers = crate::spawn_all(&node.services, &shutdown);
    gate.0.wait().await;
    shutdown.cancel();
    gate.0.wait().await;
    tokio::select! {
        _ = workers.stopped() => {}
        _ = gate.0.wait() => panic!("the reaper began another removal"),
    }
    assert_eq!((node.store_files().len(), node.queued_deletes()), (2, 2));
}

#[tokio::test]
async fn shutdown_aborts_hung_removal_and_keeps_it_queued() {
    let gate = Arc::new(GatedStore(Barrier::new(2)));
    let node = Fixture::with_wrapped_store(|store| around(store, Arc::clone(&gate)), |_| {});
    let id = node.image().await;
    node.upload(id, "data").await.unwrap();
    node.services.registry.delete_image(id, None).await.unwrap();
    let shutdown = tokio_util::sync::CancellationToken::new();
    let workers = crate::spawn_all(&node.services, &shutdown);
    gate.0.wait().await;
    shutdown.cancel();
    assert!(!workers.stop_by(tokio::time::Instant::now()).await);
    assert_eq!((node.store_files().len(), node.queued_deletes()), (1, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upload_survives_future_timestamp_of_another_node() {
    let rig = Fixture::open();
    let id = rig.image().await;
    let begin = Command::BeginUpload {
        id,
        upload: UploadId(1),
        node: 2,
        incarnation: 99,
        store: "local".to_owned(),
        reserve: 4,
        quota: None,
        lease_until: rig
            .services
            .registry
            .clock()
            .plus(Duration::from_secs(3600)),
    };
    rig.services.registry.propose(begin).await.unwrap();
    rig.jump.store(24 * 3600, Ordering::SeqCst);
    rig.image().await;
    rig.jump.store(0, Ordering::SeqCst);

    eager_reaper(&rig).step().await.unwrap();
    assert_eq!(rig.status(id).await, Some(Status::Saving));
}
