//! Clocks for tests.

use std::time::Duration;

use glimpse_base::clock::Clock;
use parking_lot::Mutex;

/// A clock that advances only when the test tells it to.
#[derive(Debug, Default)]
pub struct ManualClock(Mutex<Duration>);

impl ManualClock {
    /// Moves the clock forward.
    pub fn advance(&self, by: Duration) {
        *self.0.lock() += by;
    }
}

impl Clock for ManualClock {
    fn monotonic(&self) -> Duration {
        *self.0.lock()
    }

    fn wall(&self) -> Duration {
        *self.0.lock()
    }
}

/// The host's real clock, for tests that use threads.
#[derive(Debug, Clone, Copy)]
pub struct HostClock(std::time::Instant);

impl Default for HostClock {
    fn default() -> Self {
        Self(std::time::Instant::now())
    }
}

impl Clock for HostClock {
    fn monotonic(&self) -> Duration {
        self.0.elapsed()
    }

    fn wall(&self) -> Duration {
        std::time::SystemTime::now()
            .duration_since(std::time::UNIX_EPOCH)
            .unwrap_or_default()
    }
}
