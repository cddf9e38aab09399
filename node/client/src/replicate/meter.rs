//! Counts the image data moved by all transfers of a replication run, and limits their combined rate.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// How far transfers may fall behind the rate limit and still catch up in a burst. Timers fire late, so without this
/// allowance a transfer that sleeps before each small piece would stay below the allowed rate.
const BURST: Duration = Duration::from_millis(100);

/// A byte counter and rate limiter that all transfers of a replication run share.
pub struct Meter {
    /// Rate limit in bytes per second, or 0 for no limit.
    pub rate: u64,
    /// When a transfer at exactly the rate limit would finish all the bytes requested so far.
    next_allowed: Mutex<Instant>,
    transferred: AtomicU64,
}

impl Meter {
    /// Creates a meter with a limit of `rate` bytes per second, or no limit if it is 0.
    pub fn new(rate: u64) -> Self {
        Self {
            rate,
            next_allowed: Mutex::new(Instant::now()),
            transferred: AtomicU64::new(0),
        }
    }

    /// Returns the number of bytes transferred so far.
    pub fn transferred(&self) -> u64 {
        self.transferred.load(Ordering::Relaxed)
    }

    /// Waits until the rate limit allows `bytes` more, then counts them.
    pub(super) async fn throttle(&self, bytes: usize) {
        if self.rate > 0 {
            let due = {
                let (mut paid, now) = (self.next_allowed.lock(), Instant::now());
                let costs = Duration::from_secs_f64(bytes as f64 / self.rate as f64);
                *paid = (*paid).max(now.checked_sub(BURST).unwrap_or(now)) + costs;
                *paid
            };
            sleep_until(due).await;
        }
        self.transferred.fetch_add(bytes as u64, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn transfers_share_the_rate_and_save_up_nothing_while_they_rest() {
        let meter = Meter::new(1000);
        tokio::time::sleep(Duration::from_secs(60)).await;
        let began = Instant::now();
        tokio::join!(meter.throttle(2000), meter.throttle(3000));
        assert_eq!(began.elapsed(), Duration::from_secs(5) - BURST);
        assert_eq!(meter.transferred(), 5000);
    }
}
