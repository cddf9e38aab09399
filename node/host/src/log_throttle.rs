//! Throttles log messages about events that clients can trigger at will.

use std::time::{Duration, Instant};

/// Counts events and decides when to log them.
pub struct Sparse {
    every: Duration,
    said: Option<Instant>,
    /// Number of events since the last log message.
    unsaid: u64,
}

impl Sparse {
    /// Creates a throttle that allows at most one message in each interval `every`.
    pub fn new(every: Duration) -> Self {
        Self {
            every,
            said: None,
            unsaid: 0,
        }
    }

    /// Counts one event. If it is time to log, returns the number of events since the last message.
    pub fn say(&mut self, now: Instant) -> Option<u64> {
        self.unsaid += 1;
        let lately = |said| now.saturating_duration_since(said) < self.every;
        if self.said.is_some_and(lately) {
            return None;
        }
        self.said = Some(now);
        Some(std::mem::take(&mut self.unsaid))
    }
}
