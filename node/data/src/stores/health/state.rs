//! What is known about the health of one store.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock, atomic::AtomicBool},
    time::{Duration, Instant},
};

use glimpse_config::StoreConfig;
use glimpse_store::{
    StoreError,
    file::{DirectoryFault, DirectoryHealth},
};
use parking_lot::Mutex;

use super::Refusals;

/// For how long the copies in a node's directory are tried last after a read of one has stalled.
const STALL_MEMORY: Duration = Duration::from_secs(15);

/// The health of one store: of its server, or of this node's directories.
#[derive(Debug, Default)]
pub struct Health {
    /// Why the last probe failed.
    pub(super) failure: Mutex<Option<StoreError>>,
    /// Whether the last probe failed only after the store's timeout.
    pub(super) is_server_hung: AtomicBool,
    /// Set once any probe has succeeded.
    pub(super) reached: OnceLock<()>,
    /// Set once the node's list of faults has the result of the first check.
    pub(super) recorded: OnceLock<()>,
    /// The latest uploads, if the store has refused them.
    pub(super) refusals: Mutex<Option<Refusals>>,
    /// When the store was last slow to deliver a chunk.
    last_slow_at: Mutex<Option<Instant>>,
    /// This node's directories of a file store.
    pub(super) directories: Vec<Arc<DirectoryHealth>>,
    /// Whether the large images in those directories are served in place.
    pub(crate) is_served_in_place: bool,
    /// When a read of a file store last stalled, by the name of the peer. The name is empty for this node.
    stalls: Mutex<BTreeMap<String, Instant>>,
    pub(super) probe_interval: Duration,
    pub(super) timeout: Duration,
    /// This cluster's ID, with which probes check that no restore has handed the store to another cluster.
    pub cluster_id: String,
    /// How long to wait for a chunk before sending a hedged request to another copy.
    pub hedge_after: Option<Duration>,
}

impl Health {
    /// Creates the health state for a server-based store.
    pub(crate) fn new(store: &StoreConfig, cluster_id: &str) -> Self {
        Self {
            cluster_id: cluster_id.to_owned(),
            probe_interval: store.probe_interval,
            timeout: store.remote_timeout(),
            hedge_after: store.hedge_after,
            ..Self::default()
        }
    }

    /// Creates the health state for a file store.
    pub(crate) fn of_directories(
        store: &StoreConfig,
        directories: Vec<Arc<DirectoryHealth>>,
    ) -> Self {
        Self {
            directories,
            hedge_after: store.hedge_after,
            ..Self::default()
        }
    }

    /// Creates the health state for the staging area.
    pub(crate) fn of_staging(directory: Arc<DirectoryHealth>) -> Self {
        Self {
            directories: vec![directory],
            ..Self::default()
        }
    }

    /// Returns true if one of this node's directories hangs, so that a blocking call on it would not return.
    pub fn is_hung(&self) -> bool {
        self.directories.iter().any(|directory| directory.is_hung())
    }

    /// Returns true if one of this node's directories is read-only.
    pub fn is_read_only(&self) -> bool {
        let mut directories = self.directories.iter();
        directories.any(|directory| matches!(directory.fault(), Some(DirectoryFault::ReadOnly(_))))
    }

    /// Returns true once the node's list of faults covers this store's directories.
    pub fn is_recorded(&self) -> bool {
        self.recorded.get().is_some()
    }

    /// Records that another copy was faster than the one on `peer`, or than the one that this node reads itself.
    pub(crate) fn record_stall(&self, peer: Option<&str>) {
        if self.directories.is_empty() {
            return self.note_late();
        }
        let mut stalls = self.stalls.lock();
        stalls.retain(|_, at| at.elapsed() < STALL_MEMORY);
        stalls.insert(peer.unwrap_or_default().to_owned(), Instant::now());
    }

    /// Returns true if a read from the directory of `peer`, or of this node, has stalled recently.
    pub(crate) fn has_stalled(&self, peer: Option<&str>) -> bool {
        let last = self.stalls.lock().get(peer.unwrap_or_default()).copied();
        last.is_some_and(|at| at.elapsed() < STALL_MEMORY)
    }

    /// Returns the error of the last probe of the store's server, if it failed.
    pub fn check(&self) -> Result<(), StoreError> {
        self.failure.lock().clone().map_or(Ok(()), Err)
    }

    /// Returns whether any probe has ever succeeded.
    pub(crate) fn has_any_probe_succeeded(&self) -> bool {
        self.reached.get().is_some()
    }

    /// Returns whether the store is down or was recently slow, in which case other copies should be tried first.
    pub(crate) fn is_doubtful(&self) -> bool {
        let was_late = self
            .last_slow_at
            .lock()
            .is_some_and(|at| at.elapsed() < self.probe_interval);
        was_late || self.failure.lock().is_some()
    }

    /// Records that the store failed to deliver a chunk in time, or that another copy was faster.
    pub(crate) fn note_late(&self) {
        *self.last_slow_at.lock() = Some(Instant::now());
    }
}
