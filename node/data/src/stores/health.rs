//! Tracks the health of a store's server. It is reported to operators and used to choose between copies of an image and
//! to defer background work.
//!
//! Only periodic probes decide whether a store is down, because a failed download may be due to one corrupt object.

mod faults;
mod refusals;
pub(super) mod state;
mod uploads;

use std::{sync::atomic::Ordering, time::Duration};

use glimpse_store::{Store, StoreError};
use tokio::time::{Instant, sleep, timeout};

pub use self::faults::{probe_servers, record_store_faults};
pub use self::refusals::Refusals;
pub use self::state::Health;
use super::fence;
use crate::stores::named::NamedStore;

/// The key that health probes look up. No image uses it, and a "not found" cheaply verifies server and credentials.
const PROBE_KEY: &str = "00000000-glimpse-probe";

/// Maximum probe interval while a store is down, since deletes and cleanups are waiting for it to return.
const MAX_DOWN_PROBE_INTERVAL: Duration = Duration::from_secs(10);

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
        return Err(StoreError::unavailable(why));
    }
    Ok(())
}

/// Probes a store forever and keeps its health up to date.
pub async fn watch(named: NamedStore) {
    let health = &named.health;
    loop {
        update_health(&named).await;
        let pause = match health.check() {
            Err(StoreError::Unavailable(_)) => health.probe_interval.min(MAX_DOWN_PROBE_INTERVAL),
            _ => health.probe_interval,
        };
        sleep(pause).await;
    }
}

/// Probes a store for a command, which belongs to no cluster and so ignores the fence.
pub(super) async fn probe_once(named: &NamedStore, time_limit: Duration) {
    match probe(named.store.as_ref(), time_limit).await {
        Ok(()) => {
            named.health.reached.get_or_init(|| ());
        }
        Err(error) => *named.health.failure.lock() = Some(error),
    }
}

/// Probes a store once, and records the result.
async fn update_health(named: &NamedStore) {
    let NamedStore {
        name,
        store,
        health,
        ..
    } = named;
    let check = async {
        probe(store.as_ref(), health.timeout).await?;
        fence::ensure_not_fenced(store.as_ref(), &health.cluster_id).await
    };
    let began = Instant::now();
    let failure = check.await.err();
    let is_hung = failure.is_some() && began.elapsed() >= health.timeout;
    health.is_server_hung.store(is_hung, Ordering::Relaxed);
    if failure.is_none() {
        health.reached.get_or_init(|| ());
    }

    let before = std::mem::replace(&mut *health.failure.lock(), failure.clone());
    match (before, failure) {
        (None, Some(error)) => tracing::error!(store = name, %error, "a store is unavailable"),
        (Some(_), None) => tracing::info!(store = name, "a store is available again"),
        (None, None) | (Some(_), Some(_)) => {}
    }
}
