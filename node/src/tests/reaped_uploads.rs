//! Tests what the clients of uploads see while the reaper works.

use std::{
    collections::BTreeSet,
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use glimpse_base::{ImageId, Timestamp};
use glimpse_config::ReaperConfig;
use glimpse_model::status::Status;
use glimpse_workers::{Worker, reaper::Reaper};
use http::StatusCode;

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
    rig.begin_dead_upload(dead, "local", 1, Timestamp(u64::MAX))
        .await;
    rig.create_leftover(dead, "left").await;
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
async fn upload_lease_expires_on_idle_node() {
    let rig = TestNode::new();
    let mut reaper = rig.reaper();
    let id = rig.image().await;
    let lease_until = Timestamp(rig.app.registry.clock().0 + 200_000);
    rig.begin_dead_upload(id, "local", 2, lease_until).await;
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
        rig.wait_for_status(id, Status::Saving).await;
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
        rig.create_leftover(id, "x").await;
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
async fn upload_succeeds_after_reaper_quarantines_leftover_object() {
    let rig = TestNode::new();
    let id = rig.image().await;
    rig.create_leftover(id, "left").await;
    assert_eq!(expect_error(rig.put(id, "data").await).0, 409);
    let config = ReaperConfig::default();
    assert!(config.orphan_grace > Duration::ZERO);
    let mut reaper = Reaper::from_services(Arc::clone(&rig.app), config);
    reaper.wait().await;
    reaper.step().await.unwrap();
    rig.assert_untouched(id, "after the reaper").await;
    assert_eq!(rig.put(id, "data").await.unwrap().status(), 204);
    // An outdated report that a failed upload left an object must not delete what has since become the image's data.
    rig.app.data.workers.report_leftover("local".to_owned(), id);
    reaper.step().await.unwrap();
    assert_eq!(read_body(rig.get(id, &[]).await.unwrap()).await, "data");
    assert_eq!(rig.store_files().len(), 1);
    assert_eq!(rig.quarantined_contents(), ["left"]);
}
