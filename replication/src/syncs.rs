//! Measures the log's fsync latency. Every write waits for an fsync, so this is the first thing to check when a cluster
//! is slow.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::{Duration, Instant},
};

use parking_lot::Mutex;

/// The length of a measurement window. The slowest fsync is reported during its own window and the next one.
const WINDOW: Duration = Duration::from_secs(10);

/// Statistics of a log's fsyncs.
#[derive(Debug, Default)]
pub struct Syncs {
    count: AtomicU64,
    micros: AtomicU64,
    slowest: Mutex<Slowest>,
}

#[derive(Debug, Default)]
struct Slowest {
    since: Option<Instant>,
    current: Duration,
    previous: Duration,
}

impl Slowest {
    /// Starts a new window if the current one has ended.
    fn rotate_window(&mut self, now: Instant) {
        let since = *self.since.get_or_insert(now);
        let age = now.saturating_duration_since(since);
        if age >= WINDOW {
            // If a whole further window has passed without writes, discard the old maximum too.
            let previous = if age < 2 * WINDOW {
                self.current
            } else {
                Duration::ZERO
            };
            *self = Self {
                since: Some(now),
                current: Duration::ZERO,
                previous,
            };
        }
    }
}

impl Syncs {
    /// Runs `sync` and records its duration.
    pub(crate) fn measure_sync<T>(&self, sync: impl FnOnce() -> T) -> T {
        let begun = Instant::now();
        let done = sync();
        self.record(begun, Instant::now());
        done
    }

    fn record(&self, begun: Instant, ended: Instant) {
        let took = ended.saturating_duration_since(begun);
        self.count.fetch_add(1, Relaxed);
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        self.micros.fetch_add(micros, Relaxed);
        let mut slowest = self.slowest.lock();
        slowest.rotate_window(ended);
        slowest.current = slowest.current.max(took);
    }

    /// Returns the number of fsyncs so far.
    pub fn count(&self) -> u64 {
        self.count.load(Relaxed)
    }

    /// Returns the total duration of all fsyncs so far.
    pub fn total(&self) -> Duration {
        Duration::from_micros(self.micros.load(Relaxed))
    }

    /// Returns the duration of the slowest fsync in the current and the previous window.
    pub fn slowest(&self) -> Duration {
        let mut slowest = self.slowest.lock();
        slowest.rotate_window(Instant::now());
        slowest.current.max(slowest.previous)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slowest_sync_expires_after_window() {
        let syncs = Syncs::default();
        let begun = Instant::now();
        let note = |after: Duration, took_ms: u64| {
            let begun = begun + after;
            syncs.record(begun, begun + Duration::from_millis(took_ms));
            let slowest = syncs.slowest.lock();
            slowest.current.max(slowest.previous).as_millis()
        };
        assert_eq!(note(Duration::ZERO, 300), 300);
        assert_eq!(note(WINDOW + Duration::from_secs(1), 2), 300);
        assert_eq!(note(WINDOW * 2 + Duration::from_secs(2), 3), 3);
        assert_eq!(note(WINDOW * 9, 1), 1);
        assert_eq!((syncs.count(), syncs.total().as_millis()), (4, 306));
    }
}
