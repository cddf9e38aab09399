//! Tests uploads to a store with injected faults.

use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::stream::BoxStream;
use glimpse_base::Timestamp;
use glimpse_config::ReaperConfig;
use glimpse_data::testing::named_store;
use glimpse_model::status::Status;
use glimpse_store::{Capabilities, Listed, Result, Stat, Store, StoreError, Stored, Write};
use glimpse_workers::{Worker, reaper::Reaper};

use super::harness::{MIB, TestNode, expect_error, member_context, random_bytes, read_body};

/// How many more times each kind of call fails.
#[derive(Default)]
struct Faults {
    put: AtomicU32,
    write: AtomicU32,
    /// How many more `put` calls (for `full_write`, `write` calls) fail because the store is full.
    full_put: AtomicU32,
    full_write: AtomicU32,
    /// How many more `finish` calls fail before the object becomes visible.
    finish: AtomicU32,
    /// How many more `finish` calls fail after the object has become visible.
    finish_visible: AtomicU32,
    delete: AtomicU32,
    list: AtomicU32,
}

impl Faults {
    fn inject_failure(count: &AtomicU32) -> Result<()> {
        let left = count.try_update(Ordering::SeqCst, Ordering::SeqCst, |n| n.checked_sub(1));
        match left {
            Ok(_) => Err(StoreError::unavailable("as told")),
            Err(_) => Ok(()),
        }
    }

    fn inject_disk_full(count: &AtomicU32) -> Result<()> {
        Self::inject_failure(count).map_err(|_| StoreError::Full)
    }
}

/// Wraps the real store and injects the faults.
struct FaultyStore {
    inner: Arc<dyn Store>,
    faults: Arc<Faults>,
}

#[async_trait]
impl Store for FaultyStore {
    fn kind(&self) -> &'static str {
        self.inner.kind()
    }
    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities()
    }
    fn urls(&self, key: &str) -> Result<Vec<String>> {
        self.inner.urls(key)
    }
    async fn put(&self, key: &str, size: Option<u64>) -> Result<Box<dyn Write>> {
        Faults::inject_failure(&self.faults.put)?;
        Faults::inject_disk_full(&self.faults.full_put)?;
        Ok(Box::new(FaultyWrite {
            inner: self.inner.put(key, size).await?,
            faults: Arc::clone(&self.faults),
        }))
    }
    async fn get(&self, url: &str, range: Range<u64>) -> Result<BoxStream<'static, Result<Bytes>>> {
        self.inner.get(url, range).await
    }
    async fn stat(&self, url: &str) -> Result<Stat> {
        self.inner.stat(url).await
    }
    async fn delete(&self, url: &str) -> Result<()> {
        Faults::inject_failure(&self.faults.delete)?;
        self.inner.delete(url).await
    }
    async fn list(&self) -> Result<BoxStream<'static, Result<Listed>>> {
        Faults::inject_failure(&self.faults.list)?;
        self.inner.list().await
    }
    async fn remove_unfinished(&self) -> Result<u64> {
        self.inner.remove_unfinished().await
    }
}

struct FaultyWrite {
    inner: Box<dyn Write>,
    faults: Arc<Faults>,
}

#[async_trait]
impl Write for FaultyWrite {
    async fn write(&mut self, data: Bytes) -> Result<()> {
        Faults::inject_failure(&self.faults.write)?;
        Faults::inject_disk_full(&self.faults.full_write)?;
        self.inner.write(data).await
    }
    async fn finish(self: Box<Self>) -> Result<Stored> {
        if let Err(error) = Faults::inject_failure(&self.faults.finish) {
            self.inner.abort().await?;
            return Err(error);
        }
        let stored = self.inner.finish().await?;
        Faults::inject_failure(&self.faults.finish_visible)?;
        Ok(stored)
    }
    async fn abort(self: Box<Self>) -> Result<()> {
        self.inner.abort().await
    }
}

fn node_with_faulty_store() -> (TestNode, Arc<Faults>) {
    let faults = Arc::<Faults>::default();
    let rig = TestNode::with_wrapped_store(
        |inner| {
            Arc::new(FaultyStore {
                inner,
                faults: Arc::clone(&faults),
            })
        },
        |_| {},
    );
    (rig, faults)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_failure_leaves_upload_retryable() {
    let (rig, faults) = node_with_faulty_store();
    let id = rig.image().await;
    let data = random_bytes(1, 2 * MIB + 3);
    for (step, fault, expected) in [
        ("put", &faults.put, 503),
        ("write", &faults.write, 503),
        ("put, full", &faults.full_put, 413),
        ("write, full", &faults.full_write, 413),
        ("finish", &faults.finish, 503),
        ("finish, visible", &faults.finish_visible, 503),
    ] {
        fault.store(1, Ordering::SeqCst);
        let (status, text) = expect_error(rig.put(id, data.clone()).await);
        assert_eq!(status, expected, "{step}: {text}");
        assert_eq!(fault.load(Ordering::SeqCst), 0, "{step} was not reached");
        rig.assert_untouched(id, step).await;
    }
    // The removal of the visible object fails a few times as well.
    faults.finish_visible.store(1, Ordering::SeqCst);
    faults.delete.store(3, Ordering::SeqCst);
    assert_eq!(expect_error(rig.put(id, data.clone()).await).0, 503);
    rig.assert_untouched(id, "after failed removals").await;
    assert_eq!(rig.put(id, data.clone()).await.unwrap().status(), 204);
    assert!(read_body(rig.get(id, &[]).await.unwrap()).await == data);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upload_conflict_keeps_existing_store_object() {
    let (rig, _) = node_with_faulty_store();
    let id = rig.image().await;
    rig.create_leftover(id, "another's").await;
    let mut wake = rig.app.data.workers.reaper_wake.subscribe();
    let (status, _) = expect_error(rig.put(id, "mine").await);
    assert_eq!(status, 409);
    // The reaper must be woken to examine the object.
    tokio::time::timeout(Duration::from_secs(30), wake.changed())
        .await
        .unwrap()
        .unwrap();
    assert_eq!(rig.status(id).await, Some(Status::Queued));
    let file = rig.store_files().pop().unwrap();
    assert_eq!(std::fs::read(file).unwrap(), b"another's");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_cleanup_is_reaped_after_restart() {
    let (rig, faults) = node_with_faulty_store();
    let id = rig.image().await;
    faults.finish_visible.store(1, Ordering::SeqCst);
    faults.delete.store(u32::MAX, Ordering::SeqCst);
    assert_eq!(expect_error(rig.put(id, "data").await).0, 503);
    assert_eq!(rig.status(id).await, Some(Status::Saving));
    assert_eq!(rig.store_files().len(), 1);
    // The upload's lease has not expired and its process is alive, so the reaper leaves the upload alone.
    let mut reaper = rig.reaper();
    reaper.step().await.unwrap();
    assert_eq!(rig.status(id).await, Some(Status::Saving));
    drop(reaper);

    let rig = rig.restart().await;
    assert_eq!(rig.status(id).await, Some(Status::Saving));
    rig.reaper().step().await.unwrap();
    rig.assert_untouched(id, "after the restart").await;
    assert_eq!(rig.put(id, "data").await.unwrap().status(), 204);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_cleanup_resumes_when_store_recovers() {
    let (rig, faults) = node_with_faulty_store();
    let id = rig.image().await;
    faults.finish_visible.store(1, Ordering::SeqCst);
    faults.delete.store(u32::MAX, Ordering::SeqCst);
    assert_eq!(expect_error(rig.put(id, "data").await).0, 503);
    assert_eq!(rig.status(id).await, Some(Status::Saving));
    rig.wait_until("the slot", async || rig.app.upload_slots.running() == 0)
        .await;
    faults.delete.store(0, Ordering::SeqCst);
    rig.wait_for_status(id, Status::Queued).await;
    rig.assert_untouched(id, "the store is back").await;
    assert_eq!(rig.put(id, "data").await.unwrap().status(), 204);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_removal_is_retried_after_restart() {
    let (rig, faults) = node_with_faulty_store();
    let id = rig.image().await;
    rig.put(id, "data").await.unwrap();
    rig.app.registry.delete_image(id, None).await.unwrap();
    faults.delete.store(u32::MAX, Ordering::SeqCst);
    let config = ReaperConfig {
        first_backoff: Duration::from_secs(3600),
        max_backoff: Duration::from_secs(3600),
        ..ReaperConfig::default()
    };
    let mut reaper = Reaper::from_services(Arc::clone(&rig.app), config);
    for _ in 0..3 {
        reaper.step().await.unwrap();
    }
    assert_eq!(rig.store_files().len(), 1);
    let attempts = u32::MAX - faults.delete.load(Ordering::SeqCst);
    assert_eq!(attempts, 1, "there is a pause between attempts");
    drop(reaper);
    let rig = rig.restart().await;
    rig.reaper().step().await.unwrap();
    assert_eq!(rig.store_files().len(), 0);
    let view = rig.app.registry.read().await.unwrap();
    assert_eq!(view.pending_deletes(0, 10).unwrap(), []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reaper_continues_after_failing_to_remove_one_upload() {
    let (rig, faults) = node_with_faulty_store();
    for _ in 0..4 {
        let id = rig.image().await;
        rig.begin_dead_upload(id, "local", 1, Timestamp(u64::MAX))
            .await;
        rig.create_leftover(id, "left").await;
    }
    let uploads = || {
        let view = rig.app.registry.read_local();
        view.uploads(None, 10).unwrap().len()
    };
    let mut reaper = rig.reaper();
    faults.delete.store(1, Ordering::SeqCst);
    reaper.step().await.unwrap_err();
    assert_eq!((uploads(), rig.store_files().len()), (1, 1));
    reaper.step().await.unwrap();
    assert_eq!((uploads(), rig.store_files().len()), (0, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_listing_failure_does_not_block_other_reapers() {
    let rig = TestNode::with_config(|config| {
        config.workers.reaper.orphan_grace = Duration::ZERO;
        config.workers.reaper.sweep_interval = Duration::ZERO;
    });
    let faults = Arc::<Faults>::default();
    faults.list.store(u32::MAX, Ordering::SeqCst);
    let inner = Arc::clone(&rig.app.stores.get("local").unwrap().store);
    let rig = rig.add_store(named_store(
        "broken",
        Arc::new(FaultyStore { inner, faults }),
    ));
    let id = rig.image().await;
    rig.app.registry.delete_image(id, None).await.unwrap();
    rig.create_leftover(id, "left").await;
    let mut reapers = Vec::from_iter(Reaper::all(&rig.app));
    for files in [1, 0] {
        reapers[0].step().await.unwrap_err();
        reapers[1].step().await.unwrap();
        assert_eq!(rig.store_files().len(), files);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn orphans_are_remembered_during_registry_outage() {
    let rig = TestNode::new();
    let ids = [rig.image().await, rig.image().await];
    for id in ids {
        rig.app.data.workers.report_leftover("local".to_owned(), id);
    }
    let mut reaper = rig.reaper();
    rig.app.registry.stop().await.unwrap();
    reaper.step().await.unwrap_err();
    let kept = rig.app.data.workers.take_leftovers(|_| true);
    assert_eq!(kept, ids.map(|id| ("local".to_owned(), id)).into());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upload_returns_409_if_directory_occupies_object_path() {
    let rig = TestNode::new();
    let (id, other) = (rig.image().await, rig.image().await);
    let place = rig.dir.path().join("images").join(id.to_string());
    std::fs::create_dir_all(place.join("full")).unwrap();
    assert_eq!(expect_error(rig.put(id, "data").await).0, 409);
    rig.create_leftover(other, "left").await;
    assert_eq!(expect_error(rig.put(other, "data").await).0, 409);
    rig.reaper().step().await.unwrap();
    assert!(place.is_dir());
    assert_eq!(rig.status(id).await, Some(Status::Queued));
    assert_eq!(rig.put(other, "data").await.unwrap().status(), 204);
    std::fs::remove_dir_all(place).unwrap();
    assert_eq!(rig.put(id, "data").await.unwrap().status(), 204);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_lease_aborts_upload() {
    assert_later_upload_survives(0, 409).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cleanup_after_lost_lease_keeps_the_next_upload() {
    assert_later_upload_survives(1, 503).await;
}

/// Lets a second upload finish while the first one stalls. The store then fails `failed_finishes` times.
async fn assert_later_upload_survives(failed_finishes: u32, expected_status: u16) {
    let (rig, faults) = node_with_faulty_store();
    let id = rig.image().await;
    let (sender, body) = super::harness::channel_body();
    let context = member_context("p");
    let feeding = async {
        sender.send(random_bytes(1, MIB)).await.unwrap();
        rig.wait_for_status(id, Status::Saving).await;
        // Abort the upload, as another node's reaper would.
        let view = rig.app.registry.read().await.unwrap();
        let upload = view.image(id).unwrap().unwrap().upload.clone().unwrap().id;
        drop(view);
        rig.app.registry.abort_upload(id, upload).await.unwrap();
        // A second upload finishes first.
        let second = rig.put_as(&context, id, &[], "second").await.unwrap();
        assert_eq!(second.status(), 204);
        faults.finish.store(failed_finishes, Ordering::SeqCst);
        drop(sender);
    };
    let (result, ()) = tokio::join!(rig.put(id, body), feeding);
    let (status, text) = expect_error(result);
    assert_eq!(status, expected_status, "{text}");
    assert_eq!(read_body(rig.get(id, &[]).await.unwrap()).await, "second");
    assert_eq!(rig.store_files().len(), 1);
}
