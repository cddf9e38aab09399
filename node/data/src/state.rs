//! The in-memory state of a node's data plane, in groups that belong to the modules that use them.

use std::{
    sync::{Arc, OnceLock, atomic::AtomicU64},
    time::UNIX_EPOCH,
};

use glimpse_base::{ImageId, concurrency::jobs::Jobs, metrics::Metrics};
use glimpse_config::CacheConfig;
use glimpse_http::faults::{Fault, Faults};
use parking_lot::Mutex;

use crate::{
    cached::{base_indexes::BaseIndexes, tracker::CachedImageTracker},
    copies::state::CopyState,
    download::state::DownloadState,
    edges::EdgeTable,
    log_throttle::LogThrottle,
    manifests::ManifestCache,
    metrics::DataMetrics,
    peers::Sharing,
    upload::state::UploadState,
    usage::{last_use::UseTracker, listing::CopyTestBuilder},
    worker_state::SharedWorkerState,
};

/// The in-memory state of the data plane. A field that only one module needs belongs in that module's group.
pub struct DataState {
    /// What the downloads share.
    pub downloads: DownloadState,
    /// What the uploads share.
    pub uploads: Arc<UploadState>,
    /// What the copies to and from peers share.
    pub(crate) copies: CopyState,
    /// What the workers share, and the work that is handed over to them.
    pub workers: Arc<SharedWorkerState>,
    /// The exchange of chunks with the peers.
    pub(crate) sharing: Sharing,

    /// The most bytes that any store has had to spare for one image since the node started.
    pub(crate) room_for_one_image: AtomicU64,
    /// Decoded manifests.
    pub manifests: ManifestCache,
    /// The block indexes of base images.
    pub bases: BaseIndexes,
    /// The jobs that compute something from an image.
    pub jobs: Jobs,
    /// Access statistics, pins and the prefetch queue of the cache.
    pub cached: CachedImageTracker,
    /// When each image was last used.
    pub last_use: Arc<UseTracker>,
    /// Lets listings find the images that are short of copies. It is set when the workers start.
    pub copy_test: OnceLock<CopyTestBuilder>,

    /// The latest report of each edge.
    pub(crate) edges: EdgeTable,
    /// The faults of a node without a cluster.
    pub(crate) faults: Faults,
    /// The fault for which an unconnected node has left the load balancer.
    pub disabling_fault: Mutex<Option<Fault>>,
    /// The metrics of the data plane.
    pub metrics: Arc<DataMetrics>,
    /// Throttles log messages about corrupt data.
    pub log_throttle: LogThrottle,
}

impl DataState {
    /// Creates the state and loads the cache statistics from the data directory `dir`. Blocks.
    pub fn new(config: &CacheConfig, dir: &std::path::Path, metrics: &Metrics) -> Self {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        Self {
            downloads: DownloadState::new(config),
            uploads: Arc::default(),
            copies: CopyState::default(),
            workers: Arc::default(),
            sharing: Sharing::default(),
            room_for_one_image: AtomicU64::new(0),
            manifests: ManifestCache::new(config),
            bases: BaseIndexes::new(config),
            jobs: Jobs::default(),
            cached: CachedImageTracker::open(dir, config),
            last_use: Arc::new(UseTracker::open(dir, now)),
            copy_test: OnceLock::new(),
            edges: EdgeTable::default(),
            faults: Faults::default(),
            disabling_fault: Mutex::default(),
            metrics: metrics.group(),
            log_throttle: LogThrottle::default(),
        }
    }

    /// Cancels all uploads and imports to a deleted image, which might otherwise keep waiting for their clients.
    pub fn end_uploads(&self, id: ImageId) {
        self.workers.imports.end_image(id);
        self.uploads.end_image(id);
    }
}
