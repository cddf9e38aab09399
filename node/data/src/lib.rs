//! The image data path: uploads, downloads and the state they share.
//!
//! Uploads:
//! - `upload` runs one upload from its first byte to its outcome, including cleanup.
//! - `pipeline` feeds the bytes to the format inspector, the `hashes` and the store, with bounded buffering.
//! - `staging` holds data awaiting import, and `parts` holds incomplete resumable uploads.
//!
//! Downloads:
//! - `download` turns a manifest and a range into a response body; `straight` does so for trusted data that needs no
//!   verification.
//! - `source` fetches missing chunks from the image's `locations`. `runs` reads consecutive chunks with one request,
//!   `gather` collects the pieces of a chunk, and `outages` backs off from servers that failed recently.
//! - `ahead` sizes the read-ahead window, and `trails` carries it across a client's consecutive range requests.
//! - `once` has one node read from a store on behalf of the whole cluster.
//! - `batch` encodes chunks for an edge; `boot_set` and `kept_boots` track which chunks an edge needs first.
//!
//! Manifests:
//! - `manifests` caches decoded manifests in memory, and `borrow` fetches missing ones from peers.
//! - `rebuild` computes a manifest in one `pass` over the data, which reads several `ranges` at once and caches the
//!   chunks. `reading` lets clients stream the data meanwhile.
//! - `learn` records the result for data that had no manifest, and `describe` does so for images that no client reads.
//!
//! Limits and bookkeeping:
//! - `slots` limits concurrent uploads and downloads, and `places` limits store reads and cache verifications.
//! - `cached` tracks cached images and the prefetch queue.
//! - `chunk_use` records the cache hits and misses of a download, and `recents` keeps them for the latest downloads.
//! - `said` throttles log messages about corrupt data.

pub mod cached;
mod compat;
pub mod download;
pub mod imports;
pub mod kept_boots;
pub mod key_deletion;
pub mod manifests;
pub mod no_pause;
pub mod peers;
pub mod plane;
pub(crate) mod responses;
pub mod said;
pub mod services;
pub mod stores;
pub mod upload;
pub mod worker_state;

#[cfg(any(test, feature = "testing"))]
pub mod testing;

use std::{
    collections::{BTreeSet, HashMap},
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use glimpse_config::CacheConfig;
use glimpse_registry::image::{ImageId, UploadId};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::worker_state::Tidings;

/// Maximum number of leftover objects queued for the reaper.
const MAX_LEFTOVERS: usize = 1024;

/// State shared by all uploads and downloads on this node.
pub struct DataState {
    /// Decoded manifests.
    pub manifests: manifests::ManifestCache,
    /// Access statistics, pins and the prefetch queue of the cache.
    pub cached: cached::Cached,
    /// Limits concurrent verifications of cached chunks.
    pub checks: Arc<stores::places::Places>,
    /// The most recent downloads.
    pub recents: download::recents::Recents,
    /// Recent failures of external servers, for backoff.
    outages: download::outages::Outages,
    /// Open store requests that span several chunks.
    runs: download::runs::Runs,
    /// Read-ahead state of clients that read images range by range.
    pub trails: download::trails::Trails,
    /// Which chunks the peers have in their caches.
    pub(crate) holders: peers::holders::Holders,
    /// Counters exported as metrics.
    pub counters: Counters,
    /// Throttles log messages about corrupt data.
    pub said: said::Said,
    /// Wakes the reapers after a deletion.
    pub reaper_wake: watch::Sender<()>,
    /// State shared between this node's workers.
    pub tidings: Arc<Tidings>,
    /// The tasks running on this node.
    pub jobs: crate::imports::Jobs,
    /// The store and key of each leftover object that blocked an upload.
    leftovers: Mutex<BTreeSet<(String, ImageId)>>,
    /// The uploads running in this process, each with its image and a token that cancels it when the image is deleted.
    /// The reaper skips these uploads.
    live: Mutex<HashMap<UploadId, (ImageId, CancellationToken)>>,
    /// Per-image locks, held while cleaning up after a dead upload.
    resolving: Mutex<HashMap<ImageId, Weak<tokio::sync::Mutex<()>>>>,
    /// The upload tasks, which finish their cleanup even if the client disconnects.
    tasks: TaskTracker,
}

impl DataState {
    /// Creates the state and loads the cache statistics from the data directory `dir`. Blocks.
    pub fn new(config: &CacheConfig, dir: &std::path::Path) -> Self {
        Self {
            manifests: manifests::ManifestCache::new(config),
            cached: cached::Cached::open(dir, config),
            checks: stores::places::Places::new(config.max_fills),
            recents: download::recents::Recents::new(config.explained_downloads),
            outages: download::outages::Outages::new(config.outage_pause),
            runs: download::runs::Runs::default(),
            trails: download::trails::Trails::default(),
            holders: peers::holders::Holders::default(),
            counters: Counters::default(),
            said: said::Said::default(),
            reaper_wake: watch::Sender::default(),
            tidings: Arc::default(),
            jobs: crate::imports::Jobs::default(),
            leftovers: Mutex::default(),
            live: Mutex::default(),
            resolving: Mutex::default(),
            tasks: TaskTracker::default(),
        }
    }

    /// Reports to the reaper an object that blocked an upload. If the queue is full, the object is left for the next
    /// upload or the next sweep to find.
    pub fn report_leftover(&self, store: String, id: ImageId) {
        let mut leftovers = self.leftovers.lock();
        if leftovers.len() < MAX_LEFTOVERS {
            leftovers.insert((store, id));
            self.reaper_wake.send_replace(());
        }
    }

    /// Removes and returns the reported leftovers of the stores for which `of` returns true.
    pub fn take_leftovers(&self, of: impl Fn(&str) -> bool) -> BTreeSet<(String, ImageId)> {
        self.leftovers
            .lock()
            .extract_if(.., |(store, _)| of(store))
            .collect()
    }

    /// Puts back leftovers that could not be checked, so that they are retried.
    pub fn return_leftovers(&self, left: BTreeSet<(String, ImageId)>) {
        self.leftovers.lock().extend(left);
    }

    /// Returns whether the upload is still running in this process.
    pub fn is_live(&self, upload: UploadId) -> bool {
        self.live.lock().contains_key(&upload)
    }

    /// Cancels an upload's task. The data of a resumable upload may be kept.
    pub fn end_upload(&self, upload: UploadId) {
        if let Some((_, lost)) = self.live.lock().get(&upload) {
            lost.cancel();
        }
    }

    /// Cancels all uploads and imports to a deleted image, which might otherwise keep waiting for their clients.
    pub fn end_uploads(&self, id: ImageId) {
        self.jobs.end_image(id);
        for (image, lost) in self.live.lock().values() {
            if *image == id {
                lost.cancel();
            }
        }
    }

    /// Returns whether any upload task is still running.
    pub fn is_busy(&self) -> bool {
        !self.tasks.is_empty()
    }

    /// Waits up to `deadline` for all uploads to end, and returns whether they did. Called during graceful shutdown,
    /// after the server has closed its connections.
    pub async fn settle(&self, deadline: Duration) -> bool {
        self.tasks.close();
        tokio::time::timeout(deadline, self.tasks.wait())
            .await
            .is_ok()
    }
}

/// Counters for the data path. They use relaxed ordering because they are only reported.
#[derive(Debug, Clone, Default)]
pub struct Counters {
    /// Uploads that made an image active.
    pub uploads_finished: Counter,
    /// Uploads that failed after their request headers were accepted.
    pub uploads_failed: Counter,
    /// Bytes of image data in completely received uploads.
    pub upload_bytes: Counter,
    /// Downloads started, counting only responses with a body.
    pub downloads: Counter,
    /// Bytes of image data handed to connections.
    pub download_bytes: Counter,
    /// Downloads that this node aborted because a chunk could not be fetched or verified.
    pub downloads_broken: Counter,
    /// Downloads that the client abandoned before the end.
    pub downloads_left: Counter,
    /// Bytes of chunks received from peers.
    pub bytes_from_nodes: Counter,
    /// Bytes of chunks sent to peers.
    pub bytes_to_nodes: Counter,
    /// Objects that the reaper removed from stores.
    pub objects_reaped: Counter,
    /// Uploads of dead processes that the reaper cleaned up.
    pub uploads_reaped: Counter,
    /// Orphaned objects that the reaper removed from stores.
    pub orphans_reaped: Counter,
    /// Manifests that the reaper removed because no image uses them.
    pub manifests_reaped: Counter,
}

/// A counter whose clones share the same total.
#[derive(Debug, Clone, Default)]
pub struct Counter(Arc<AtomicU64>);

impl Counter {
    /// Adds `count` to the total.
    pub fn add(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }
    /// Returns the current total.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}
