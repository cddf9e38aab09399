//! Throttles log messages about events that clients can trigger at will.

use std::time::{Duration, Instant};

/// Counts events and decides when to log them.
pub struct LogThrottle {
    interval: Duration,
    last_logged: Option<Instant>,
    /// Number of events since the last log message.
    suppressed: u64,
}

impl LogThrottle {
    /// Creates a throttle that allows at most one message in each `interval`.
    pub fn new(interval: Duration) -> Self {
        Self {
            interval,
            last_logged: None,
            suppressed: 0,
        }
    }

    /// Counts one event. If it is time to log, returns the number of events since the last message.
    pub fn record(&mut self, now: Instant) -> Option<u64> {
        self.suppressed += 1;
        let is_recent = |logged_at| now.saturating_duration_since(logged_at) < self.interval;
        if self.last_logged.is_some_and(is_recent) {
            return None;
        }
        self.last_logged = Some(now);
        Some(std::mem::take(&mut self.suppressed))
    }
}
