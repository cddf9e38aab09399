//! Waits for a condition to become true, and fails the test if that takes too long.

use std::time::{Duration, Instant, UNIX_EPOCH};

use futures_util::FutureExt as _;
use tokio::time::sleep;

/// The timeout for anything that a test waits for. It is generous because only failing tests reach it.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Sleeps until the next poll of a wait that began at `started`. A long wait polls less often, because the polls would
/// otherwise take CPU time from the work that they wait for.
pub(crate) async fn pause_between_polls(started: Instant) {
    let pause = started.elapsed() / 4;
    sleep(pause.clamp(Duration::from_millis(20), Duration::from_millis(200))).await;
}

/// Polls `check` until it returns `Some`. On timeout, fails the test with `what` in the message.
pub async fn eventually<T, F, C>(what: &str, mut check: C) -> T
where
    C: FnMut() -> F,
    F: Future<Output = Option<T>>,
{
    let started = Instant::now();
    loop {
        if let Some(value) = check().await {
            return value;
        }
        assert!(
            started.elapsed() < WAIT_TIMEOUT,
            "did not come to pass within {WAIT_TIMEOUT:?}: {what}"
        );
        pause_between_polls(started).await;
    }
}

/// Like [`eventually`], for a condition that has no result.
pub async fn wait_until<F, C>(what: &str, mut condition: C)
where
    C: FnMut() -> F,
    F: Future<Output = bool>,
{
    eventually(what, || condition().map(|holds| holds.then_some(()))).await;
}

/// Returns the seconds since the Unix epoch.
pub fn unix_seconds() -> f64 {
    UNIX_EPOCH.elapsed().expect("a date").as_secs_f64()
}
