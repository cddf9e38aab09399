//! How the server of a store is: for operators, for the choice among the copies of an image, and for work that can wait.
//!
//! Whether it is away is found by probes alone. What fails for a client may be one damaged object.

use std::{
    sync::OnceLock,
    time::{Duration, Instant},
};

use glimpse_store::{Store, StoreError};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::fence;
use crate::{app::NamedStore, config::StoreConfig};

/// No image has it: to be told so proves server and credentials, and costs it nothing.
const PROBE_KEY: &str = "00000000-glimpse-probe";

/// One that is away is asked at least so often: deletes and clean-ups wait for its return.
const WHILE_AWAY: Duration = Duration::from_secs(10);

/// Of one store; always well for those that have no server.
#[derive(Debug, Default)]
pub struct Health {
    /// Why the last probe failed.
    failure: Mutex<Option<StoreError>>,
    /// Set by the first one that did not.
    reached: OnceLock<()>,
    /// When it was last late with a chunk.
    late: Mutex<Option<Instant>>,
    probe_interval: Duration,
    timeout: Duration,
    /// The cluster whose fence the probes look for.
    cluster_id: String,
    /// How long it has for a chunk before another copy is asked besides.
    pub hedge_after: Option<Duration>,
}

impl Health {
    /// Of a store on a server.
    pub(super) fn new(store: &StoreConfig, cluster_id: &str) -> Self {
        Self {
            cluster_id: cluster_id.to_owned(),
            probe_interval: store.probe_interval,
            timeout: store.settings("").timeout,
            hedge_after: store.hedge_after,
            ..Self::default()
        }
    }

    /// Why it cannot be used, as of the last probe.
    pub fn check(&self) -> Result<(), StoreError> {
        self.failure.lock().clone().map_or(Ok(()), Err)
    }

    /// Whether a probe has ever been answered.
    pub(super) fn was_reached(&self) -> bool {
        self.reached.get().is_some()
    }

    /// Whether other copies are better asked first.
    pub fn is_doubtful(&self) -> bool {
        let was_late = self
            .late
            .lock()
            .is_some_and(|at| at.elapsed() < self.probe_interval);
        was_late || self.failure.lock().is_some()
    }

    /// It did not give a chunk in time, or another copy was quicker.
    pub fn note_late(&self) {
        *self.late.lock() = Some(Instant::now());
    }
}

/// Asks a store once whether it is there.
pub(crate) async fn probe(store: &dyn Store, patience: Duration) -> Result<(), StoreError> {
    for url in store.urls(PROBE_KEY)? {
        match timeout(patience, store.stat(&url)).await {
            Ok(Ok(_) | Err(StoreError::NotFound)) => {}
            Ok(Err(error)) => return Err(error),
            Err(_) => return Err(StoreError::silent(patience)),
        }
    }
    // Who may not look at it may still use its objects.
    if let Ok(Err(StoreError::NotFound)) = timeout(patience, store.find_place()).await {
        let why = "its bucket or container is not there (create_bucket, create_container)";
        return Err(StoreError::Unavailable(why.to_owned()));
    }
    Ok(())
}

/// Keeps the health of a store up to date, for ever.
pub(crate) async fn watch(named: NamedStore) {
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
            Some(StoreError::Unavailable(_)) => health.probe_interval.min(WHILE_AWAY),
            _ => health.probe_interval,
        };
        let before = std::mem::replace(&mut *health.failure.lock(), failure.clone());
        match (before, failure) {
            (None, Some(error)) => tracing::error!(store = name, %error, "a store cannot be used"),
            (Some(_), None) => tracing::info!(store = name, "a store is back"),
            (None, None) | (Some(_), Some(_)) => {}
        }
        sleep(pause).await;
    }
}
