//! What is known about the health of one store.

use std::{
    sync::OnceLock,
    time::{Duration, Instant},
};

use glimpse_config::StoreConfig;
use glimpse_store::StoreError;
use parking_lot::Mutex;

/// The health of one store. A store without a server is always healthy.
#[derive(Debug, Default)]
pub struct Health {
    /// Why the last probe failed.
    pub(super) failure: Mutex<Option<StoreError>>,
    /// Set once any probe has succeeded.
    pub(super) reached: OnceLock<()>,
    /// When the store was last slow to deliver a chunk.
    last_slow_at: Mutex<Option<Instant>>,
    pub(super) probe_interval: Duration,
    pub(super) timeout: Duration,
    /// This cluster's ID, with which probes check that no restore has handed the store to another cluster.
    pub(super) cluster_id: String,
    /// How long to wait for a chunk before sending a hedged request to another copy.
    pub hedge_after: Option<Duration>,
}

impl Health {
    /// Creates the health state for a server-based store.
    pub(crate) fn new(store: &StoreConfig, cluster_id: &str) -> Self {
        Self {
            cluster_id: cluster_id.to_owned(),
            probe_interval: store.probe_interval,
            timeout: store.settings("").timeout,
            hedge_after: store.hedge_after,
            ..Self::default()
        }
    }

    /// Returns the error of the last probe, if it failed.
    pub fn check(&self) -> Result<(), StoreError> {
        self.failure.lock().clone().map_or(Ok(()), Err)
    }

    /// Returns whether any probe has ever succeeded.
    pub(crate) fn has_any_probe_succeeded(&self) -> bool {
        self.reached.get().is_some()
    }

    /// Returns whether the store is down or was recently slow, in which case other copies should be tried first.
    pub fn is_doubtful(&self) -> bool {
        let was_late = self
            .last_slow_at
            .lock()
            .is_some_and(|at| at.elapsed() < self.probe_interval);
        was_late || self.failure.lock().is_some()
    }

    /// Records that the store failed to deliver a chunk in time, or that another copy was faster.
    pub fn note_late(&self) {
        *self.last_slow_at.lock() = Some(Instant::now());
    }
}
