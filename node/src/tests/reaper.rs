//! Tests the reaper with a real registry and store.

use std::{
    collections::BTreeSet,
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use bytes::Bytes;
use glimpse_base::{ImageId, Timestamp};
use glimpse_config::ReaperConfig;
use glimpse_data::records::{removed_locations, stored_boots::StoredBoots};
use glimpse_model::{image::UploadId, status::Status};
use glimpse_protocol::boot_set::Report;
use glimpse_registry::command::Command;
use glimpse_store::{
    StoreError,
    layers::{Call, Layer, Operation, around},
};
use glimpse_workers::{
    Worker,
    framework::notes,
    reaper::{Reaper, diagnose_stores},
};
use http::StatusCode;
use tokio::sync::Barrier;

use super::harness::{MIB, TestNode, channel_body, expect_error, random_bytes, read_body};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reaper_removes_abandoned_data() {
    let rig = TestNode::new();
    let mut reaper = rig.reaper();
    let deleted = rig.image().await;
    rig.put(deleted, "data").await.unwrap();
    rig.app.registry.delete_image(deleted, None).await.unwrap();
    assert_eq!(rig.store_files().len(), 1);

    // Simulate a process that died after writing its object but before activating the image.
    let dead = rig.image().await;
    let begin = Command::BeginUpload {
        id: dead,
        upload: UploadId(1),
        node: 1,
        incarnation: 99,
        store: "local".to_owned(),
        reserve: 4,
        quota: None,
        lease_until: Timestamp(u64::MAX),
    };
    rig.app.registry.propose(begin).await.unwrap();
    let mut write = rig.store().put(&dead.to_string(), None).await.unwrap();
    write.write(Bytes::from_static(b"left")).await.unwrap();
    write.finish().await.unwrap();
    assert_eq!(expect_error(rig.put(dead, "x").await).0, 409);

    reaper.step().await.unwrap();
    assert_eq!(rig.store_files(), Vec::<PathBuf>::new());
    assert_eq!(rig.quarantined_contents(), ["left"]);
    let view = rig.app.registry.read().await.unwrap();
    assert_eq!(view.pending_deletes(0, 10).unwrap(), []);
    drop(view);
    rig.assert_untouched(dead, "after the reaper").await;
    assert_eq!(rig.put(dead, "x").await.unwrap().status(), 204);
    reaper.step().await.unwrap();
    assert_eq!(read_body(rig.get(dead, &[]).await.unwrap()).await, "x");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn boot_records_are_deleted_with_image() {
    let rig = TestNode::new();
    let (registry, id) = (&rig.app.registry, rig.image().await);
    let notes = || registry.read_local().notes_under("boots/", 10).unwrap();
    rig.put(id, "data").await.unwrap();
    let mut kept = StoredBoots::default();
    let report = Report {
        chunks: vec![0],
        ..Report::default()
    };
    kept.record(None, &report, 1);
    kept.save(registry, id).await.unwrap();
    assert_eq!(notes().len(), 1);
    registry.delete_image(id, None).await.unwrap();
    rig.reaper().step().await.unwrap();
    assert_eq!(notes(), []);
    kept.save(registry, id).await.unwrap();
    assert_eq!(notes(), []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upload_lease_expires_on_idle_node() {
    let rig = TestNode::new();
    let mut reaper = rig.reaper();
    let id = rig.image().await;
    let begin = Command::BeginUpload {
        id,
        upload: UploadId(1),
        node: 2,
        incarnation: 99,
        store: "local".to_owned(),
        reserve: 4,
        quota: None,
        lease_until: Timestamp(rig.app.registry.clock().0 + 200_000),
    };
    rig.app.registry.propose(begin).await.unwrap();
    let deadline = Instant::now() + Duration::from_secs(60);
    let uploads = || {
        let view = rig.app.registry.read_local();
        view.uploads(None, 1).unwrap().len()
    };
    assert_eq!(uploads(), 1);
    while uploads() == 1 {
        assert!(Instant::now() < deadline, "the upload of a dead node stays");
        reaper.step().await.unwrap();
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(rig.put(id, "x").await.unwrap().status(), 204);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reaper_spares_running_upload() {
    let rig = TestNode::new();
    let mut reaper = rig.reaper();
    let id = rig.image().await;
    let (sender, body) = channel_body();
    let feeding = async {
        for _ in 0..3 {
            sender.send(random_bytes(1, MIB)).await.unwrap();
            reaper.step().await.unwrap();
        }
        drop(sender);
    };
    let (result, ()) = tokio::join!(rig.put(id, body), feeding);
    assert_eq!(result.unwrap().status(), StatusCode::NO_CONTENT);
    reaper.step().await.unwrap();
    reaper.step().await.unwrap();
    assert_eq!(
        read_body(rig.get(id, &[]).await.unwrap()).await.len(),
        3 * MIB
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clock_jump_spares_running_upload() {
    let rig = TestNode::new();
    let mut reaper = rig.reaper();
    let id = rig.image().await;
    let (sender, body) = channel_body();
    let feeding = async {
        sender.send(random_bytes(1, MIB)).await.unwrap();
        rig.wait_until("saving", async || {
            rig.status(id).await == Some(Status::Saving)
        })
        .await;
        // Jump the clock as if the machine had been suspended. Another command then advances the time in the log.
        rig.jump.store(24 * 3600, Ordering::SeqCst);
        rig.image().await;
        reaper.step().await.unwrap();
        reaper.step().await.unwrap();
        sender.send(random_bytes(2, MIB)).await.unwrap();
        drop(sender);
    };
    let (result, ()) = tokio::join!(rig.put(id, body), feeding);
    assert_eq!(result.unwrap().status(), StatusCode::NO_CONTENT);
    reaper.step().await.unwrap();
    assert_eq!(
        read_body(rig.get(id, &[]).await.unwrap()).await.len(),
        2 * MIB
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reaper_removes_only_own_orphans() {
    let rig = TestNode::new();
    let mut reaper = rig.reaper();
    let deleted = rig.image().await;
    rig.app.registry.delete_image(deleted, None).await.unwrap();
    let queued = rig.image().await;
    let active = rig.image().await;
    rig.put(active, "data").await.unwrap();
    let [foreign, bare] = [(); 2].map(|()| ImageId::from_random(rand::random()));
    let mut without_formats = rig.record(queued).attributes.clone();
    without_formats.disk_format = None;
    rig.app
        .registry
        .create_image(bare, without_formats)
        .await
        .unwrap();
    for id in [deleted, queued, bare, foreign] {
        let mut write = rig.store().put(&id.to_string(), None).await.unwrap();
        write.write(Bytes::from_static(b"x")).await.unwrap();
        write.finish().await.unwrap();
    }
    std::fs::write(rig.dir.path().join("images/notes.txt"), "mine").unwrap();
    assert_eq!(rig.store_files().len(), 6);
    reaper.step().await.unwrap();
    assert_eq!(rig.store_files().len(), 6, "seen once");
    reaper.step().await.unwrap();
    let left: BTreeSet<_> = rig
        .store_files()
        .iter()
        .map(|path| path.file_name().unwrap().to_str().unwrap().to_owned())
        .collect();
    let expected = [
        active.to_string(),
        foreign.to_string(),
        "notes.txt".to_owned(),
    ];
    assert_eq!(left, expected.into());
    assert_eq!(
        rig.quarantined_contents().len(),
        2,
        "not that of the deleted image"
    );
    assert_eq!(rig.put(queued, "x").await.unwrap().status(), 204);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reaper_spares_moved_or_renamed_store() {
    let rig = TestNode::new();
    let id = rig.image().await;
    rig.put(id, "data").await.unwrap();
    let before = rig.store_files();
    let dir = rig.stop().await;
    // Simulate moving the data directory and renaming the store.
    let elsewhere = tempfile::tempdir().unwrap();
    for folder in ["registry", "images", "manifests"] {
        let from = dir.path().join(folder);
        let to = elsewhere.path().join(folder);
        std::fs::rename(from, to).unwrap();
    }
    let rig = TestNode::open_with_store_name("renamed", elsewhere, |store| store, |_| {});
    let mut reaper = rig.reaper();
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
    let rig = TestNode::new();
    let mut images = Vec::new();
    for _ in 0..7 {
        let id = rig.image().await;
        rig.put(id, "data").await.unwrap();
        images.push(id);
    }
    let (last, stuck) = images.split_last().unwrap();
    let images = rig.dir.path().join("images");
    for id in stuck {
        // Replace the object with a directory, so that every attempt to delete it fails.
        std::fs::remove_file(images.join(id.to_string())).unwrap();
        std::fs::create_dir_all(images.join(id.to_string()).join("full")).unwrap();
        rig.app.registry.delete_image(*id, None).await.unwrap();
    }
    rig.app.registry.delete_image(*last, None).await.unwrap();
    let config = ReaperConfig {
        max_failures: 1,
        batch: 2,
        ..ReaperConfig::default()
    };
    let mut reaper = Reaper::from_services(Arc::clone(&rig.app), config);
    for _ in 0..8 {
        reaper.step().await.unwrap();
    }
    assert!(!images.join(last.to_string()).exists());
    let view = rig.app.registry.read().await.unwrap();
    assert_eq!(view.pending_deletes(0, 10).unwrap().len(), stuck.len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retained_data_does_not_hide_an_overdue_deletion() {
    let rig = TestNode::with_config(|config| {
        config.workers.reaper.keep_deleted = Duration::from_hours(1);
        config.workers.reaper.batch = 1;
        config.workers.reaper.overdue = Duration::ZERO;
    });
    let retained = rig.image().await;
    let overdue = rig.image().await;
    for id in [retained, overdue] {
        rig.put(id, "data").await.unwrap();
    }
    removed_locations::retain(&rig.app, &rig.record(retained), &[])
        .await
        .unwrap();
    for id in [retained, overdue] {
        rig.app.registry.delete_image(id, None).await.unwrap();
    }

    let mut findings = diagnose_stores(&rig.app).await.unwrap();

    findings.retain(|finding| finding.wrong.contains("overdue"));
    assert_eq!(findings.len(), 1, "{findings:?}");
    assert!(findings[0].subject.contains(&overdue.to_string()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sweep_removes_failed_upload_data() {
    let rig = TestNode::new();
    let mut reaper = rig.reaper();
    reaper.step().await.unwrap();
    std::fs::write(rig.dir.path().join("images/.upload-k-1"), "left").unwrap();
    reaper.step().await.unwrap();
    assert_eq!(rig.store_files(), Vec::<PathBuf>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upload_succeeds_after_reaper_quarantines_leftover_object() {
    let rig = TestNode::new();
    let id = rig.image().await;
    let mut write = rig.store().put(&id.to_string(), None).await.unwrap();
    write.write(Bytes::from_static(b"left")).await.unwrap();
    write.finish().await.unwrap();
    assert_eq!(expect_error(rig.put(id, "data").await).0, 409);
    let config = ReaperConfig::default();
    assert!(config.orphan_grace > Duration::ZERO);
    let mut reaper = Reaper::from_services(Arc::clone(&rig.app), config);
    reaper.wait().await;
    reaper.step().await.unwrap();
    rig.assert_untouched(id, "after the reaper").await;
    assert_eq!(rig.put(id, "data").await.unwrap().status(), 204);
    // An outdated report that a failed upload left an object must not delete what has since become the image's data.
    rig.app.data.report_leftover("local".to_owned(), id);
    reaper.step().await.unwrap();
    assert_eq!(read_body(rig.get(id, &[]).await.unwrap()).await, "data");
    assert_eq!(rig.store_files().len(), 1);
    assert_eq!(rig.quarantined_contents(), ["left"]);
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
    let rig = TestNode::with_wrapped_store(|store| around(store, Arc::clone(&gate)), |_| {});
    for _ in 0..3 {
        let id = rig.image().await;
        rig.put(id, "data").await.unwrap();
        rig.app.registry.delete_image(id, None).await.unwrap();
    }
    let pause = async {
        gate.0.wait().await;
        notes::set_paused(&rig.app.registry, Reaper::NAME, true)
            .await
            .unwrap();
        gate.0.wait().await;
        gate.0.wait().await;
    };
    let mut reaper = rig.reaper();
    tokio::select! {
        stepped = reaper.step() => assert!(stepped.is_ok()),
        () = pause => panic!("it went on"),
    }
    assert_eq!((rig.store_files().len(), rig.queued_deletes()), (2, 2));
}

#[tokio::test]
async fn shutdown_stops_reaper_mid_queue() {
    let gate = Arc::new(GatedStore(Barrier::new(2)));
    let node = TestNode::with_wrapped_store(|store| around(store, Arc::clone(&gate)), |_| {});
    for _ in 0..3 {
        let id = node.image().await;
        node.put(id, "data").await.unwrap();
        node.app.registry.delete_image(id, None).await.unwrap();
    }
    let shutdown = tokio_util::sync::CancellationToken::new();
    let workers = glimpse_workers::spawn_all(&node.app, &shutdown);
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
    let node = TestNode::with_wrapped_store(|store| around(store, Arc::clone(&gate)), |_| {});
    let id = node.image().await;
    node.put(id, "data").await.unwrap();
    node.app.registry.delete_image(id, None).await.unwrap();
    let shutdown = tokio_util::sync::CancellationToken::new();
    let workers = glimpse_workers::spawn_all(&node.app, &shutdown);
    gate.0.wait().await;
    shutdown.cancel();
    assert!(!workers.stop_by(tokio::time::Instant::now()).await);
    assert_eq!((node.store_files().len(), node.queued_deletes()), (1, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upload_survives_future_timestamp_of_another_node() {
    let rig = TestNode::new();
    let id = rig.image().await;
    let begin = Command::BeginUpload {
        id,
        upload: UploadId(1),
        node: 2,
        incarnation: 99,
        store: "local".to_owned(),
        reserve: 4,
        quota: None,
        lease_until: rig.app.registry.clock().plus(Duration::from_secs(3600)),
    };
    rig.app.registry.propose(begin).await.unwrap();
    rig.jump.store(24 * 3600, Ordering::SeqCst);
    rig.image().await;
    rig.jump.store(0, Ordering::SeqCst);

    rig.reaper().step().await.unwrap();
    assert_eq!(rig.status(id).await, Some(Status::Saving));
}
