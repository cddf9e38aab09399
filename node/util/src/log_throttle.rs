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
    /// Creates a throttle that allows at most one message in each interval `every`.
    pub fn new(every: Duration) -> Self {
        Self {
            interval: every,
            last_logged: None,
            suppressed: 0,
        }
    }

    /// Counts one event. If it is time to log, returns the number of events since the last message.
    pub fn record(&mut self, now: Instant) -> Option<u64> {
        self.suppressed += 1;
        let lately = |said| now.saturating_duration_since(said) < self.interval;
        if self.last_logged.is_some_and(lately) {
            return None;
        }
        self.last_logged = Some(now);
        Some(std::mem::take(&mut self.suppressed))
    }
}
