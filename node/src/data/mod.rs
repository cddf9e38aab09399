//! Image data in and out: the upload pipeline and the download stream.
//!
//! `upload` runs one upload from the first byte to the outcome and owns its clean-up; `pipeline`
//! moves the bytes past inspector, hashes and store within a bounded window; `hashes` computes.
//! `download` turns a manifest and a range into a body; `source` is where missing chunks come from, by the
//! image's `locations`;
//! `ahead` is how much of it is fetched before its time, also for who reads an image range by range (`trails`);
//! `straight` is the body of what needs no proof; `slots` bounds both, and `places` the reads of each store and the checks
//! of the cache; `staging` is where data waits for its import, and `parts` where it waits for its rest;
//! `cached` knows which images the cache holds and which it is to fetch, `chunk_use` how chunks came, and `recents` that of
//! the last downloads; `manifests` keeps decoded
//! manifests in memory; `rebuild` has one made from the data, by a `pass` over it, by several `ranges` at once, whose chunks
//! stay in the cache;
//! `reading` lets others read along; `learn` records what was so learned of data that came without, and `describe`
//! what nobody reads;
//! `borrow` asks others for manifests, and `once` has one node read for all;
//! `runs` has chunks in a row come from one request; `batch` is how chunks go to an edge, `boot_set` and `kept_boots` which
//! it needs first;
//! `outages` spares servers what failed lately; `gather` has the pieces of a chunk; `said` keeps the log of damage short.

mod ahead;
pub(crate) mod batch;
pub(crate) mod boot_set;
mod borrow;
pub mod cached;
pub mod chunk_use;
pub(crate) mod delta;
pub(crate) mod describe;
pub mod download;
mod gather;
pub mod hashes;
pub(crate) mod kept_boots;
pub mod learn;
pub mod locations;
pub mod manifests;
pub mod objects;
pub(crate) mod once;
mod outages;
pub mod parts;
mod pass;
pub mod pipeline;
pub mod places;
pub(crate) mod quarantine;
mod ranges;
pub mod reading;
mod rebuild;
pub mod recents;
pub(crate) mod references;
mod runs;
pub mod said;
pub mod slots;
pub mod source;
pub mod staging;
pub mod straight;
pub mod trails;
pub mod upload;

#[cfg(test)]
pub(crate) mod tests;

use std::{
    collections::{BTreeSet, HashMap},
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use glimpse_registry::image::{ImageId, UploadId};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{config::CacheConfig, workers::holdings::Tidings};

/// Leftovers that wait for the reaper at most.
const MAX_LEFTOVERS: usize = 1024;

/// What image data in motion shares in one node.
pub struct DataState {
    /// Decoded manifests.
    pub manifests: manifests::ManifestCache,
    /// The images in the cache.
    pub cached: cached::Cached,
    /// Places for checks of what the cache holds.
    pub checks: Arc<places::Places>,
    /// The last downloads.
    pub recents: recents::Recents,
    /// What other people's servers did not give lately.
    outages: outages::Outages,
    /// Requests for several chunks.
    runs: runs::Runs,
    /// Who reads images range by range.
    pub trails: trails::Trails,
    /// What other nodes have in theirs.
    pub(crate) holders: once::holders::Holders,
    /// Counters, for metrics.
    pub counters: Counters,
    /// What the log said of damaged data lately.
    pub said: said::Said,
    /// Wakes the reapers: something was deleted.
    pub reaper_wake: watch::Sender<()>,
    /// What the workers tell each other.
    pub(crate) tidings: Arc<Tidings>,
    /// Tasks that run here.
    pub jobs: crate::jobs::Jobs,
    /// By store, the keys under which uploads met an object that should not be there.
    leftovers: Mutex<BTreeSet<(String, ImageId)>>,
    /// Uploads that a task of this process owns, to which image, and what tells the task that the
    /// image is gone; the reaper leaves them alone.
    live: Mutex<HashMap<UploadId, (ImageId, CancellationToken)>>,
    /// Held by whoever removes what a dead upload to an image left.
    resolving: Mutex<HashMap<ImageId, Weak<tokio::sync::Mutex<()>>>>,
    /// The tasks of uploads: they finish their clean-up even when the client is gone.
    tasks: TaskTracker,
}

impl DataState {
    /// Nothing in motion yet; `dir` is the data directory. Blocks.
    pub fn new(config: &CacheConfig, dir: &std::path::Path) -> Self {
        Self {
            manifests: manifests::ManifestCache::new(config),
            cached: cached::Cached::open(dir, config),
            checks: places::Places::new(config.max_fills),
            recents: recents::Recents::new(config.explained_downloads),
            outages: outages::Outages::new(config.outage_pause),
            runs: runs::Runs::default(),
            trails: trails::Trails::default(),
            holders: once::holders::Holders::default(),
            counters: Counters::default(),
            said: said::Said::default(),
            reaper_wake: watch::Sender::default(),
            tidings: Arc::default(),
            jobs: crate::jobs::Jobs::default(),
            leftovers: Mutex::default(),
            live: Mutex::default(),
            resolving: Mutex::default(),
            tasks: TaskTracker::default(),
        }
    }

    /// Tells the reaper of an object that kept an upload out. Past `MAX_LEFTOVERS` they wait for
    /// the next upload, or for the sweep.
    pub fn report_leftover(&self, store: String, id: ImageId) {
        let mut leftovers = self.leftovers.lock();
        if leftovers.len() < MAX_LEFTOVERS {
            leftovers.insert((store, id));
            self.reaper_wake.send_replace(());
        }
    }

    /// What was reported of these stores since the last call.
    pub fn take_leftovers(&self, of: impl Fn(&str) -> bool) -> BTreeSet<(String, ImageId)> {
        self.leftovers
            .lock()
            .extract_if(.., |(store, _)| of(store))
            .collect()
    }

    /// Puts back what could not be looked at, for the next try.
    pub fn return_leftovers(&self, left: BTreeSet<(String, ImageId)>) {
        self.leftovers.lock().extend(left);
    }

    /// Whether a task of this process still owns the upload.
    pub fn is_live(&self, upload: UploadId) -> bool {
        self.live.lock().contains_key(&upload)
    }

    /// Breaks off the task of an upload; its data may stay, where it came in parts.
    pub fn end_upload(&self, upload: UploadId) {
        if let Some((_, lost)) = self.live.lock().get(&upload) {
            lost.cancel();
        }
    }

    /// Ends the uploads and imports to an image that was deleted, which might wait for their clients
    /// else.
    pub fn end_uploads(&self, id: ImageId) {
        self.jobs.end_image(id);
        for (image, lost) in self.live.lock().values() {
            if *image == id {
                lost.cancel();
            }
        }
    }

    /// Whether an upload has not come to its outcome.
    pub fn is_busy(&self) -> bool {
        !self.tasks.is_empty()
    }

    /// Waits until every upload has come to its outcome or the deadline passes, for an orderly
    /// stop (the server has closed the connections before). Says whether all are done.
    pub async fn settle(&self, deadline: Duration) -> bool {
        self.tasks.close();
        tokio::time::timeout(deadline, self.tasks.wait())
            .await
            .is_ok()
    }
}

/// Running totals. Relaxed: they are only ever shown.
#[derive(Debug, Clone, Default)]
pub struct Counters {
    /// Uploads that made an image active.
    pub uploads_finished: Counter,
    /// Uploads whose head was in order and that failed all the same.
    pub uploads_failed: Counter,
    /// Bytes of image data received whole.
    pub upload_bytes: Counter,
    /// Downloads begun (answers with a body).
    pub downloads: Counter,
    /// Bytes of image data handed to connections.
    pub download_bytes: Counter,
    /// Downloads broken off by this node: a chunk could not be had or proved.
    pub downloads_broken: Counter,
    /// Downloads that the client left early.
    pub downloads_left: Counter,
    /// Bytes of chunks that other nodes gave.
    pub bytes_from_nodes: Counter,
    /// Bytes of chunks given to other nodes.
    pub bytes_to_nodes: Counter,
    /// Objects that the reaper removed from stores.
    pub objects_reaped: Counter,
    /// Uploads of dead processes that the reaper resolved.
    pub uploads_reaped: Counter,
    /// Orphans that the reaper removed from stores.
    pub orphans_reaped: Counter,
    /// Manifests without an image that the reaper removed.
    pub manifests_reaped: Counter,
}

/// One running total; its clones count with it.
#[derive(Debug, Clone, Default)]
pub struct Counter(Arc<AtomicU64>);

impl Counter {
    /// Adds.
    pub fn add(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }
    /// The total.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}
