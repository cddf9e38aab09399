//! Waits for a condition to become true, and fails the test if that takes too long.

use std::time::{Duration, Instant};

use tokio::time::sleep;

/// The timeout for anything that a test waits for. It is generous because only failing tests reach it.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Polls `check` until it returns `Some`. On timeout, fails the test with `what` in the message.
pub async fn eventually<T, F, C>(what: &str, mut check: C) -> T
where
    C: FnMut() -> F,
    F: Future<Output = Option<T>>,
{
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        if let Some(value) = check().await {
            return value;
        }
        assert!(
            Instant::now() < deadline,
            "did not come to pass within {WAIT_TIMEOUT:?}: {what}"
        );
        sleep(Duration::from_millis(20)).await;
    }
}
