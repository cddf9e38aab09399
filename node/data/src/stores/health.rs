//! Tracks the health of a store's server. It is reported to operators and used to choose between copies of an image and
//! to defer background work.
//!
//! Only periodic probes decide whether a store is down, because a failed download may be due to one corrupt object.

use std::{
    sync::OnceLock,
    time::{Duration, Instant},
};

use glimpse_config::StoreConfig;
use glimpse_store::{Store, StoreError};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::fence;
use crate::stores::named::NamedStore;

/// The key that health probes look up. No image uses it, and a "not found" cheaply verifies server and credentials.
const PROBE_KEY: &str = "00000000-glimpse-probe";

/// Maximum probe interval while a store is down, since deletes and cleanups are waiting for it to return.
const MAX_DOWN_PROBE_INTERVAL: Duration = Duration::from_secs(10);

/// The health of one store. A store without a server is always healthy.
#[derive(Debug, Default)]
pub struct Health {
    /// Why the last probe failed.
    failure: Mutex<Option<StoreError>>,
    /// Set once any probe has succeeded.
    reached: OnceLock<()>,
    /// When the store was last slow to deliver a chunk.
    last_slow_at: Mutex<Option<Instant>>,
    probe_interval: Duration,
    timeout: Duration,
    /// This cluster's ID, with which probes check that no restore has handed the store to another cluster.
    cluster_id: String,
    /// How long to wait for a chunk before sending a hedged request to another copy.
    pub hedge_after: Option<Duration>,
}

impl Health {
    /// Creates the health state for a server-based store.
    pub(super) fn new(store: &StoreConfig, cluster_id: &str) -> Self {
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
    pub(super) fn was_reached(&self) -> bool {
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

/// Checks once whether a store is reachable and usable.
pub async fn probe(store: &dyn Store, time_limit: Duration) -> Result<(), StoreError> {
    for url in store.urls(PROBE_KEY)? {
        match timeout(time_limit, store.stat(&url)).await {
            Ok(Ok(_) | Err(StoreError::NotFound)) => {}
            Ok(Err(error)) => return Err(error),
            Err(_) => return Err(StoreError::silent(time_limit)),
        }
    }
    // Check that the bucket or container exists. Ignore other errors: credentials that cannot inspect it may still be
    // able to use its objects.
    if let Ok(Err(StoreError::NotFound)) = timeout(time_limit, store.find_place()).await {
        let why = "the bucket or container does not exist; create it, or set create_bucket or create_container";
        return Err(StoreError::Unavailable(why.to_owned()));
    }
    Ok(())
}

/// Probes a store forever and keeps its health up to date.
pub async fn watch(named: NamedStore) {
    let NamedStore {
        name,
        store,
        health,
        ..
    } = named;
    loop {
        let failure = match probe(store.as_ref(), health.timeout).await {
            Ok(()) => fence::check(store.as_ref(), &health.cluster_id).await.err(),
            Err(error) => Some(error),
        };
        if failure.is_none() {
            health.reached.get_or_init(|| ());
        }
        let pause = match failure {
            Some(StoreError::Unavailable(_)) => health.probe_interval.min(MAX_DOWN_PROBE_INTERVAL),
            _ => health.probe_interval,
        };
        let before = std::mem::replace(&mut *health.failure.lock(), failure.clone());
        match (before, failure) {
            (None, Some(error)) => tracing::error!(store = name, %error, "a store is unavailable"),
            (Some(_), None) => tracing::info!(store = name, "a store is available again"),
            (None, None) | (Some(_), Some(_)) => {}
        }
        sleep(pause).await;
    }
}
