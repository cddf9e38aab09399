//! The in-memory state that a node's uploads and downloads share.

use std::{
    collections::{BTreeSet, HashMap},
    sync::{Arc, OnceLock},
    time::{Duration, UNIX_EPOCH},
};

use glimpse_base::{ImageId, concurrency::keyed_locks::KeyedLocks, metrics::Metrics};
use glimpse_config::CacheConfig;
use glimpse_http::{
    faults::{Fault, Faults},
    overload_queue::OverloadQueue,
    serve::RunningUploads,
};
use glimpse_model::image::UploadId;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    base_indexes::table::BaseIndexes,
    cached::tracker::CachedImageTracker,
    copies::{directories::SharingProofs, locks::CopyLocks},
    download::{
        local_files::table::LocalFiles, outages::Outages, recents::RecentDownloads,
        runs::MultiChunkReads, sequential::SequentialReadDetector,
    },
    edges::EdgeTable,
    imports::ImportJobs,
    inherited_boots::InheritedBoots,
    log_throttle::LogThrottle,
    manifests::ManifestCache,
    metrics::DataMetrics,
    peers::{Sharing, inventories::PeerInventories},
    raw_view::RawViewState,
    stores::read_limiter::ReadLimiter,
    usage::{last_use::UseTracker, listing::CopyTestBuilder},
    worker_state::SharedWorkerState,
};

/// Maximum number of objects queued for the reaper because they were left under an image's key and blocked an upload.
const MAX_LEFTOVERS: usize = 1024;

/// State shared by all uploads and downloads on this node.
pub struct DataState {
    /// Decoded manifests.
    pub manifests: ManifestCache,
    /// The block indexes of base images.
    pub bases: BaseIndexes,
    /// The boot sets that images inherit.
    pub(crate) inherited_boots: InheritedBoots,
    /// The running examinations, checks and conversions of qcow2 images.
    pub(crate) raw_view: RawViewState,
    /// Access statistics, pins and the prefetch queue of the cache.
    pub cached: CachedImageTracker,
    /// When each image was last used.
    pub last_use: Arc<UseTracker>,
    /// Lets listings find the images that are short of copies. It is set when the workers start.
    pub copy_test: OnceLock<CopyTestBuilder>,
    /// Limits concurrent verifications of cached chunks.
    pub checks: Arc<ReadLimiter>,
    /// The downloads that wait because the node is overloaded.
    pub overload_queue: OverloadQueue,
    /// The most recent downloads.
    pub recents: RecentDownloads,
    /// The store files that are served in place.
    pub(crate) local_files: LocalFiles,
    /// Recent failures of external servers, for backoff.
    pub(crate) outages: Outages,
    /// Open store requests that span several chunks.
    pub(crate) runs: MultiChunkReads,
    /// Read-ahead state of clients that read images range by range.
    pub trails: SequentialReadDetector,
    /// Which chunks the peers have in their caches.
    pub(crate) peer_inventories: PeerInventories,
    /// The chunks that this node is fetching, and the callers of those that it owns.
    pub(crate) sharing: Sharing,
    /// The latest report of each edge.
    pub(crate) edges: EdgeTable,
    /// The faults of a node without a cluster.
    pub(crate) faults: Faults,
    /// The fault for which an unconnected node has left the load balancer.
    pub disabling_fault: Mutex<Option<Fault>>,
    /// The metrics of the data plane.
    pub metrics: Arc<DataMetrics>,
    /// Throttles log messages about corrupt data.
    pub said: LogThrottle,
    /// Wakes the reapers after a deletion.
    pub reaper_wake: watch::Sender<()>,
    /// State shared between this node's workers.
    pub worker_state: Arc<SharedWorkerState>,
    /// The import jobs running on this node.
    pub jobs: ImportJobs,
    /// The store and key of each object that was left under an image's key and blocked an upload, for the reaper.
    leftovers: Mutex<BTreeSet<(String, ImageId)>>,
    /// The uploads running in this process, each with its image and a token that cancels it when the image is deleted.
    /// The reaper skips these uploads.
    pub(crate) running_uploads: Mutex<HashMap<UploadId, (ImageId, CancellationToken)>>,
    /// Per-image locks, held while cleaning up after a dead upload.
    pub(crate) cleanup_locks: KeyedLocks<ImageId>,
    /// Locks by store and image, held while this node receives a copy from a peer and until that copy is recorded or
    /// removed.
    pub(crate) copy_locks: Arc<CopyLocks>,
    /// Which of this node's directories are known to be shared with a peer.
    pub(crate) sharing_proofs: SharingProofs,
    /// The upload tasks, which finish their cleanup even if the client disconnects.
    pub(crate) tasks: TaskTracker,
    /// The uploads from clients and the copies from peers that a shutdown waits for.
    pub incoming: RunningUploads,
}

impl DataState {
    /// Creates the state and loads the cache statistics from the data directory `dir`. Blocks.
    pub fn new(config: &CacheConfig, dir: &std::path::Path, metrics: &Metrics) -> Self {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        Self {
            manifests: ManifestCache::new(config),
            bases: BaseIndexes::new(config),
            inherited_boots: InheritedBoots::default(),
            raw_view: RawViewState::default(),
            cached: CachedImageTracker::open(dir, config),
            last_use: Arc::new(UseTracker::open(dir, now)),
            copy_test: OnceLock::new(),
            checks: ReadLimiter::new(config.max_fills),
            overload_queue: OverloadQueue::default(),
            recents: RecentDownloads::new(config.max_download_traces),
            local_files: LocalFiles::new(),
            outages: Outages::new(config.max_outage_backoff),
            runs: MultiChunkReads::default(),
            trails: SequentialReadDetector::default(),
            peer_inventories: PeerInventories::default(),
            sharing: Sharing::default(),
            edges: EdgeTable::default(),
            faults: Faults::default(),
            disabling_fault: Mutex::default(),
            metrics: metrics.group(),
            said: LogThrottle::default(),
            reaper_wake: watch::Sender::default(),
            worker_state: Arc::default(),
            jobs: ImportJobs::default(),
            leftovers: Mutex::default(),
            running_uploads: Mutex::default(),
            cleanup_locks: KeyedLocks::default(),
            copy_locks: Arc::default(),
            sharing_proofs: SharingProofs::default(),
            tasks: TaskTracker::default(),
            incoming: RunningUploads::default(),
        }
    }

    /// Queues for the reaper an object that was left under an image's key and blocked an upload. If the queue is full,
    /// the next upload or the reaper's next scan of the store finds the object again.
    pub fn report_leftover(&self, store: String, id: ImageId) {
        let mut leftovers = self.leftovers.lock();
        if leftovers.len() < MAX_LEFTOVERS {
            leftovers.insert((store, id));
            self.reaper_wake.send_replace(());
        }
    }

    /// Dequeues the objects that blocked uploads (see `report_leftover`) in the selected stores.
    pub fn take_leftovers(
        &self,
        is_selected: impl Fn(&str) -> bool,
    ) -> BTreeSet<(String, ImageId)> {
        self.leftovers
            .lock()
            .extract_if(.., |(store, _)| is_selected(store))
            .collect()
    }

    /// Requeues objects from `take_leftovers` that the reaper could not check, so that it tries again.
    pub fn return_leftovers(&self, left: BTreeSet<(String, ImageId)>) {
        self.leftovers.lock().extend(left);
    }

    /// Returns whether the upload is still running in this process.
    pub fn is_live(&self, upload: UploadId) -> bool {
        self.running_uploads.lock().contains_key(&upload)
    }

    /// Cancels an upload's task. The data of a resumable upload may be kept.
    pub(crate) fn end_upload(&self, upload: UploadId) {
        if let Some((_, lost)) = self.running_uploads.lock().get(&upload) {
            lost.cancel();
        }
    }

    /// Cancels all uploads and imports to a deleted image, which might otherwise keep waiting for their clients.
    pub fn end_uploads(&self, id: ImageId) {
        self.jobs.end_image(id);
        for (image, lost) in self.running_uploads.lock().values() {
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
    pub async fn wait_for_uploads(&self, deadline: Duration) -> bool {
        self.tasks.close();
        tokio::time::timeout(deadline, self.tasks.wait())
            .await
            .is_ok()
    }
}
