//! Keeps the link, the CPU and the disk free for booting guests while the rest of their images is fetched.
//!
//! A low priority is not enough for that. It only orders the requests that wait for a permit, while those in flight
//! share the link with a guest's read and may delay it by `edge.link.target_delay`. A boot makes hundreds of such reads
//! one after another. The background fetch therefore stops at every urgent fetch, and comes back gradually.

use std::{num::NonZero, thread::available_parallelism, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::Instant,
};

/// How the background fetch comes back after an urgent one.
#[derive(Clone, Copy)]
pub(super) struct Pace {
    /// How long after the last urgent fetch it resumes, with one chunk at a time.
    resume_after: Duration,
    /// How often the number of concurrent chunks then doubles.
    doubling_interval: Duration,
}

impl Pace {
    /// For a link on which a chunk delays a guest's read by much.
    pub(super) const SLOW: Self = Self {
        resume_after: Duration::from_secs(1),
        doubling_interval: Duration::from_secs(2),
    };

    /// For chunks that take milliseconds.
    pub(super) const QUICK: Self = Self {
        resume_after: Duration::from_millis(100),
        doubling_interval: Duration::from_millis(200),
    };
}

/// How long urgent fetches that make no progress hold up the background fetch.
const MAX_URGENT_WAIT: Duration = Duration::from_secs(30);

/// Tracks the urgent fetches of all lazy images: guests' reads, read-ahead and boot sets.
pub(super) struct Pacer {
    activity: Mutex<Activity>,
    decoders: Semaphore,
}

struct Activity {
    running: usize,
    /// When an urgent fetch last began or ended.
    changed_at: Instant,
}

/// Pauses the background fetch until it is dropped.
pub(super) struct UrgentFetch<'a>(&'a Pacer);

impl Pacer {
    pub(super) fn new() -> Self {
        let cores = available_parallelism().map_or(1, NonZero::get);
        Self {
            activity: Mutex::new(Activity {
                running: 0,
                changed_at: Instant::now(),
            }),
            decoders: Semaphore::new((cores - 1).max(1)),
        }
    }

    /// Waits until a chunk may be decoded that no guest waits for. That leaves a core to guests' reads.
    pub(super) async fn acquire_background_core(&self) -> Option<SemaphorePermit<'_>> {
        self.decoders.acquire().await.ok()
    }

    pub(super) fn begin_urgent_fetch(&self) -> UrgentFetch<'_> {
        let mut activity = self.activity.lock();
        activity.running += 1;
        activity.changed_at = Instant::now();
        UrgentFetch(self)
    }

    /// Returns how many chunks of one image may now be fetched concurrently in the background.
    pub(super) fn background_concurrency_limit(&self, pace: Pace) -> usize {
        let activity = self.activity.lock();
        let pause = match activity.running {
            0 => pace.resume_after,
            _ => MAX_URGENT_WAIT,
        };
        let resumed = activity.changed_at.elapsed().checked_sub(pause);
        resumed.map_or(0, |resumed| {
            1 << (resumed.as_millis() / pace.doubling_interval.as_millis()).min(16)
        })
    }
}

impl Drop for UrgentFetch<'_> {
    fn drop(&mut self) {
        let mut activity = self.0.activity.lock();
        activity.running -= 1;
        activity.changed_at = Instant::now();
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn urgent_fetch_pauses_background_fetch() {
        let pacer = Pacer::new();
        let urgent = pacer.begin_urgent_fetch();
        advance(Duration::from_secs(10)).await;
        assert_eq!(pacer.background_concurrency_limit(Pace::SLOW), 0);
        drop(urgent);
        for expected in [0, 1, 1, 2, 2, 4] {
            assert_eq!(pacer.background_concurrency_limit(Pace::SLOW), expected);
            advance(Duration::from_secs(1)).await;
        }
        let _stuck = pacer.begin_urgent_fetch();
        assert_eq!(pacer.background_concurrency_limit(Pace::SLOW), 0);
        advance(MAX_URGENT_WAIT).await;
        assert_eq!(pacer.background_concurrency_limit(Pace::SLOW), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_read_holds_back_the_quick_pace_too() {
        let pacer = Pacer::new();
        let urgent = pacer.begin_urgent_fetch();
        advance(Duration::from_secs(1)).await;
        assert_eq!(pacer.background_concurrency_limit(Pace::QUICK), 0);
        drop(urgent);
        for expected in [0, 1, 1, 2, 2, 4] {
            assert_eq!(pacer.background_concurrency_limit(Pace::QUICK), expected);
            advance(Duration::from_millis(100)).await;
        }
    }
}
