//! Counts the image data moved by all transfers of a replication run, and limits their combined rate.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use glimpse_base::concurrency::rate_limit::RateLimiter;
use tokio::time::sleep_until;

/// How far transfers may fall behind the rate limit and still catch up in a burst. Timers fire late, so without this
/// allowance a transfer that sleeps before each small piece would stay below the allowed rate.
const BURST: Duration = Duration::from_millis(100);

/// A byte counter and rate limiter that all transfers of a replication run share.
pub struct Meter {
    /// Rate limit in bytes per second, or 0 for no limit.
    pub rate: u64,
    limiter: RateLimiter,
    transferred: AtomicU64,
}

impl Meter {
    /// Creates a meter with a limit of `rate` bytes per second, or no limit if it is 0.
    pub fn new(rate: u64) -> Self {
        Self {
            rate,
            limiter: RateLimiter::new(BURST),
            transferred: AtomicU64::new(0),
        }
    }

    /// Returns the number of bytes transferred so far.
    pub fn transferred(&self) -> u64 {
        self.transferred.load(Ordering::Relaxed)
    }

    /// Waits until the rate limit allows `bytes` more, then counts them.
    pub(super) async fn throttle(&self, bytes: usize) {
        if let Some(due) = self.limiter.reserve(bytes, self.rate) {
            sleep_until(due).await;
        }
        self.transferred.fetch_add(bytes as u64, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn concurrent_transfers_share_rate_limit() {
        let meter = Meter::new(1000);
        tokio::time::sleep(Duration::from_secs(60)).await;
        let began = Instant::now();
        tokio::join!(meter.throttle(2000), meter.throttle(3000));
        assert_eq!(began.elapsed(), Duration::from_secs(5) - BURST);
        assert_eq!(meter.transferred(), 5000);
    }
}
