//! Rate limiting by the time at which all work so far would end if it ran at exactly the allowed rate.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Returns when more work is allowed, after work that began at `start` and must take at least `cost`. `previous` is the
/// last result. Idle time is credited up to `burst`.
pub fn next_rate_limited_instant(
    previous: Instant,
    start: Instant,
    cost: Duration,
    burst: Duration,
) -> Instant {
    previous.max(start.checked_sub(burst).unwrap_or(start)) + cost
}

/// Limits the combined byte rate of concurrent transfers.
pub struct RateLimiter {
    burst: Duration,
    due: Mutex<Instant>,
}

impl RateLimiter {
    /// Creates a limiter that lets transfers catch up on at most `burst` of idle time.
    pub fn new(burst: Duration) -> Self {
        let due = Mutex::new(Instant::now());
        Self { burst, due }
    }

    /// Counts `bytes`, and returns the time to wait until. Returns `None` if `bytes_per_second` is 0, for no limit.
    pub fn reserve(&self, bytes: usize, bytes_per_second: u64) -> Option<Instant> {
        (bytes_per_second > 0).then(|| {
            let cost = Duration::from_secs_f64(bytes as f64 / bytes_per_second as f64);
            let mut due = self.due.lock();
            *due = next_rate_limited_instant(*due, Instant::now(), cost, self.burst);
            *due
        })
    }

    /// Discards the delay that has accrued.
    pub fn reset(&self) {
        *self.due.lock() = Instant::now();
    }
}
