//! The counters of the data path, which are exported as metrics.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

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
