//! Measures the log's fsync latency. Every write waits for an fsync, so this is the first thing to check when a cluster
//! is slow.

use std::{
    fs, io,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::{Duration, Instant},
};

use glimpse_base::concurrency::disk_wait::Device;
use parking_lot::Mutex;

/// The length of a measurement window. The slowest fsync is reported during its own window and the next one.
const WINDOW: Duration = Duration::from_secs(10);

/// The duration from which an fsync is slow.
const SLOW_SYNC: Duration = Duration::from_millis(100);

/// The disk is slow if it is to blame for this much waiting in the current and the previous window. A member that is
/// slow because of its disk waits several times as long.
const MAX_DISK_WAIT: Duration = Duration::from_secs(1);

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
    /// The total of the slow fsyncs that neither a lack of CPU time nor other work of the disk explains.
    current_disk_wait: Duration,
    previous_disk_wait: Duration,
}

impl Slowest {
    /// Starts a new window if the current one has ended.
    fn rotate_window(&mut self, now: Instant) {
        let since = *self.since.get_or_insert(now);
        let age = now.saturating_duration_since(since);
        if age >= WINDOW {
            // If a whole further window has passed without writes, discard the old maximum too.
            let (previous, previous_disk_wait) = if age < 2 * WINDOW {
                (self.current, self.current_disk_wait)
            } else {
                (Duration::ZERO, Duration::ZERO)
            };
            *self = Self {
                since: Some(now),
                current: Duration::ZERO,
                previous,
                current_disk_wait: Duration::ZERO,
                previous_disk_wait,
            };
        }
    }
}

impl Syncs {
    /// Syncs the data of `file`, and records how long that takes.
    pub(crate) fn measure_sync(&self, file: &fs::File) -> io::Result<()> {
        // Finding the cause of a delay takes several system calls, so that begins only after a slow fsync.
        let is_suspect = self.slowest() >= SLOW_SYNC;
        let begun = Instant::now();
        let result = if is_suspect && let Ok(metadata) = file.metadata() {
            let (result, wait) = Device::of(&metadata).measure(|| file.sync_data());
            if wait.is_slow(0) {
                self.record_disk_wait(wait.time, Instant::now());
            }
            result
        } else {
            file.sync_data()
        };
        self.record(begun, Instant::now());
        result
    }

    fn record_disk_wait(&self, time: Duration, now: Instant) {
        let mut slowest = self.slowest.lock();
        slowest.rotate_window(now);
        if time >= SLOW_SYNC {
            slowest.current_disk_wait = slowest.current_disk_wait.saturating_add(time);
        }
    }

    /// Returns true if recent fsyncs were slow because of the disk itself.
    pub fn is_disk_slow(&self) -> bool {
        let mut slowest = self.slowest.lock();
        slowest.rotate_window(Instant::now());
        slowest
            .current_disk_wait
            .saturating_add(slowest.previous_disk_wait)
            >= MAX_DISK_WAIT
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
    fn only_repeated_waits_for_the_disk_make_it_slow() {
        // A window that begins in the future does not end during the test.
        let (syncs, now) = (Syncs::default(), Instant::now() + 100 * WINDOW);
        syncs.record(now, now + 5 * MAX_DISK_WAIT);
        for _ in 0..100 {
            syncs.record_disk_wait(SLOW_SYNC / 2, now);
        }
        syncs.record_disk_wait(MAX_DISK_WAIT / 2, now);
        assert!(!syncs.is_disk_slow());

        syncs.record_disk_wait(MAX_DISK_WAIT / 2, now + 8 * WINDOW / 5);
        assert!(syncs.is_disk_slow());
        syncs.record_disk_wait(Duration::ZERO, now + 3 * WINDOW);
        assert!(!syncs.is_disk_slow());
    }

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
