//! Tests recovery from lost or corrupt manifest files.

use std::{ops::Range, path::PathBuf, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::stream::BoxStream;
use glimpse_base::ImageId;
use glimpse_config::ReaperConfig;
use glimpse_store::{Capabilities, Listed, Result, Stat, Store, Write};
use glimpse_workers::{Worker, metrics::WorkerMetrics, reaper::Reaper};
use parking_lot::Mutex;

use super::harness::{MIB, TestNode, expect_error, random_bytes, read_body};

/// Counts the reads of whole objects.
struct CountingStore {
    store: Arc<dyn Store>,
    whole: Arc<Mutex<u32>>,
    length: u64,
}

#[async_trait]
impl Store for CountingStore {
    fn kind(&self) -> &'static str {
        "counted"
    }
    fn capabilities(&self) -> Capabilities {
        self.store.capabilities()
    }
    fn urls(&self, key: &str) -> Result<Vec<String>> {
        self.store.urls(key)
    }
    async fn put(&self, key: &str, size: Option<u64>) -> Result<Box<dyn Write>> {
        self.store.put(key, size).await
    }
    async fn get(&self, url: &str, range: Range<u64>) -> Result<BoxStream<'static, Result<Bytes>>> {
        if range == (0..self.length) {
            *self.whole.lock() += 1;
        }
        self.store.get(url, range).await
    }
    async fn stat(&self, url: &str) -> Result<Stat> {
        self.store.stat(url).await
    }
    async fn delete(&self, url: &str) -> Result<()> {
        self.store.delete(url).await
    }
    async fn list(&self) -> Result<BoxStream<'static, Result<Listed>>> {
        self.store.list().await
    }
    async fn remove_unfinished(&self) -> Result<u64> {
        self.store.remove_unfinished().await
    }
}

const LENGTH: usize = 5 * MIB + 77;

/// Restarts a node that has one image, with a counter of full reads of that image.
async fn restart_with_read_counter() -> (TestNode, ImageId, Bytes, Arc<Mutex<u32>>) {
    let rig = TestNode::new();
    let id = rig.image().await;
    let data = random_bytes(3, LENGTH);
    rig.put(id, data.clone()).await.unwrap();
    let whole = Arc::new(Mutex::new(0));
    let counted = Arc::clone(&whole);
    let rig = rig
        .restart_wrapped(|store| {
            Arc::new(CountingStore {
                store,
                whole: counted,
                length: LENGTH as u64,
            })
        })
        .await;
    (rig, id, data, whole)
}

/// Returns the paths of the stored manifests.
fn manifest_paths(rig: &TestNode) -> Vec<PathBuf> {
    let shelves = std::fs::read_dir(rig.dir.path().join("manifests")).unwrap();
    shelves
        .flat_map(|shelf| std::fs::read_dir(shelf.unwrap().path()).unwrap())
        .map(|file| file.unwrap().path())
        .collect()
}

/// Returns the path of the only stored manifest.
fn manifest_path(rig: &TestNode) -> PathBuf {
    let mut files = manifest_paths(rig);
    assert_eq!(files.len(), 1);
    files.pop().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_manifest_is_rebuilt_once() {
    for damage in [
        "removed",
        "flipped",
        "cut",
        "emptied",
        "a folder",
        "a folder's place",
    ] {
        let (rig, id, data, whole) = restart_with_read_counter().await;
        let path = manifest_path(&rig);
        let sound = std::fs::read(&path).unwrap();
        match damage {
            "removed" => std::fs::remove_file(&path).unwrap(),
            "flipped" => {
                let mut bad = sound.clone();
                bad[sound.len() / 2] ^= 4;
                std::fs::write(&path, bad).unwrap();
            }
            "cut" => std::fs::write(&path, &sound[..sound.len() - 1]).unwrap(),
            "emptied" => std::fs::write(&path, "").unwrap(),
            "a folder" => {
                std::fs::remove_file(&path).unwrap();
                std::fs::create_dir(&path).unwrap();
            }
            _ => {
                let shelf = path.parent().unwrap();
                std::fs::remove_dir_all(shelf).unwrap();
                std::fs::write(shelf, "").unwrap();
            }
        }
        let reads: Vec<_> = (0..6).map(|_| rig.get(id, &[])).collect();
        for response in futures_util::future::join_all(reads).await {
            let response = response.unwrap_or_else(|error| panic!("{damage}: {error:?}"));
            assert_eq!(response.status(), 200, "{damage}");
            assert!(read_body(response).await == data, "{damage}");
        }
        assert_eq!(*whole.lock(), 1, "{damage}");
        if !damage.starts_with("a folder") {
            assert_eq!(std::fs::read(&path).unwrap(), sound, "{damage}: not kept");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_download_builds_no_manifest() {
    let (rig, id, data, whole) = restart_with_read_counter().await;
    std::fs::remove_file(manifest_path(&rig)).unwrap();
    let take = |_| rig.app.download_slots.take(Some("q")).unwrap();
    let slots: Vec<_> = (0..8).map(take).collect();
    let (waited, ()) = tokio::join!(rig.get(id, &[]), async {
        rig.wait_until("a waiting download", async || {
            rig.app.download_slots.waiting() == 1
        })
        .await;
        assert_eq!(*whole.lock(), 0);
        drop(slots);
    });
    assert!(read_body(waited.unwrap()).await == data);
    assert_eq!(*whole.lock(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_manifest_rebuild_does_not_block_identical_image() {
    let rig = TestNode::new();
    let data = random_bytes(4, LENGTH);
    let (lost, sound) = (rig.image().await, rig.image().await);
    for id in [lost, sound] {
        rig.put(id, data.clone()).await.unwrap();
    }
    let rig = rig.restart().await;
    std::fs::remove_file(manifest_path(&rig)).unwrap();
    std::fs::remove_file(rig.dir.path().join("images").join(lost.to_string())).unwrap();
    for _ in 0..2 {
        assert_eq!(expect_error(rig.get(lost, &[]).await).0, 503);
    }
    assert!(read_body(rig.get(sound, &[]).await.unwrap()).await == data);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manifest_write_failure_does_not_fail_upload() {
    let rig = TestNode::new();
    let id = rig.image().await;
    std::fs::remove_dir_all(rig.dir.path().join("manifests")).unwrap();
    assert_eq!(rig.put(id, "data").await.unwrap().status(), 204);
    assert_eq!(read_body(rig.get(id, &[]).await.unwrap()).await, "data");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_data_yields_no_manifest() {
    let (rig, id, _, whole) = restart_with_read_counter().await;
    std::fs::remove_file(manifest_path(&rig)).unwrap();
    let object = rig.store_files().pop().unwrap();
    let mut content = std::fs::read(&object).unwrap();
    content[17] ^= 1;
    std::fs::write(&object, &content).unwrap();
    // Even intact ranges are refused, and the node reads the image only once for all three requests.
    for _ in 0..3 {
        let (status, text) = expect_error(rig.get(id, &[("range", "bytes=4194304-")]).await);
        assert_eq!(status, 503, "{text}");
    }
    assert_eq!(*whole.lock(), 1);
    assert!(rig.app.manifests.list(None, 10).unwrap().is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_unreferenced_manifest_is_removed() {
    let rig = TestNode::new();
    // Two of the images share their data, and the reaper lists two manifests per page.
    let mut images = Vec::new();
    for data in ["same", "same", "other", "third", "fourth"] {
        let id = rig.image().await;
        rig.put(id, data).await.unwrap();
        images.push(id);
    }
    let reaper = |orphan_grace| {
        let config = ReaperConfig {
            orphan_grace,
            sweep_interval: Duration::ZERO,
            max_suspects: 2,
            batch: 2,
            ..ReaperConfig::default()
        };
        Reaper::from_services(Arc::clone(&rig.app), config)
    };
    let hour = Duration::from_secs(3600);
    let (mut eager, mut patient) = (reaper(Duration::ZERO), reaper(hour));
    let left_by = async |reaper: &mut Reaper| {
        // Run enough reaper steps to cover every page of the manifest list, whichever page it starts on.
        for _ in 0..4 {
            reaper.step().await.unwrap();
        }
        manifest_paths(&rig).len()
    };
    assert_eq!(left_by(&mut eager).await, 4);
    let delete = async |id| rig.app.registry.delete_image(id, None).await.unwrap();
    delete(images[0]).await;
    delete(images[2]).await;
    assert_eq!(left_by(&mut patient).await, 4, "removed within the grace");
    assert_eq!(left_by(&mut eager).await, 3);
    delete(images[1]).await;
    assert_eq!(left_by(&mut eager).await, 2);
    let metrics = rig.app.metrics.group::<WorkerMetrics>();
    assert_eq!(metrics.reaper_manifests.get(), 2);
    for (id, data) in [(images[3], "third"), (images[4], "fourth")] {
        assert_eq!(read_body(rig.get(id, &[]).await.unwrap()).await, data);
    }
}
