//! The in-memory state that a node's downloads share.

use std::sync::Arc;

use glimpse_config::CacheConfig;
use glimpse_http::overload_queue::OverloadQueue;

use super::{
    local_files::table::LocalFiles, outages::Outages, recents::RecentDownloads,
    runs::MultiChunkReads, sequential::SequentialReadDetector,
};
use crate::stores::read_limiter::ReadLimiter;

/// State shared by all downloads on this node.
pub struct DownloadState {
    /// Limits concurrent verifications of cached chunks.
    pub checks: Arc<ReadLimiter>,
    /// The downloads that wait because the node is overloaded.
    pub overload_queue: OverloadQueue,
    /// The most recent downloads.
    pub recents: RecentDownloads,
    /// The store files that are served in place.
    pub(super) local_files: LocalFiles,
    /// Recent failures of external servers, for backoff.
    pub(super) outages: Outages,
    /// Open store requests that span several chunks.
    pub(super) runs: MultiChunkReads,
    /// Read-ahead state of clients that read images range by range.
    pub(super) sequential_reads: SequentialReadDetector,
}

impl DownloadState {
    pub(crate) fn new(config: &CacheConfig) -> Self {
        Self {
            checks: ReadLimiter::new(config.max_fills),
            overload_queue: OverloadQueue::default(),
            recents: RecentDownloads::new(config.max_download_traces),
            local_files: LocalFiles::new(),
            outages: Outages::new(config.max_outage_backoff),
            runs: MultiChunkReads::default(),
            sequential_reads: SequentialReadDetector::default(),
        }
    }
}
