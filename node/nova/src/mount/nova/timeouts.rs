//! Limits how long Nova waits for the edge.
//!
//! Nova looks at an image and opens it in its own process, where eventlet lets nothing else run meanwhile. It sends a
//! heartbeat every 10 s, and its host counts as down after 60 s without one. Concurrent boots can wait one after another
//! with no heartbeat between them, so the limits also depend on what has timed out lately.
//!
//! One timeout does not show whether the image or the edge is at fault. It therefore hides only that image, and the next
//! lookup has less time. If that one times out too, all unused images are hidden.

use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::mount::layout::ImageName;

/// How long a lookup or a first open waits while the edge makes no progress.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(8);
/// The same for a lookup after a timeout. An edge reports progress once a second, so this allows for two reports.
const SHORT_STALL_TIMEOUT: Duration = Duration::from_millis(2500);

/// The limit for one lookup or open, also while the edge makes progress. An image that guests depend on always gets this
/// long, because after a reboot they may start before the edge.
const MAX_WAIT: Duration = Duration::from_secs(30);
/// The limit for a timeout, the next lookup and its open together. It is below `service_down_time` less one heartbeat.
const MAX_TOTAL_WAIT: Duration = Duration::from_secs(48);

/// How long a wait is remembered, and therefore how long a timeout hides images.
const MEMORY: Duration = Duration::from_secs(30);

/// How long one lookup may take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LookupLimits {
    pub(super) without_progress: Duration,
    pub(super) in_all: Duration,
}

/// The recent waits that have timed out, or that were so long that they leave less time for an open.
#[derive(Default)]
pub(super) struct Timeouts(Mutex<Vec<Wait>>);

struct Wait {
    name: ImageName,
    ended: Instant,
    took: Duration,
    outcome: Outcome,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    /// The lookup has succeeded. Its duration includes that of the timeout before it.
    Ready,
    /// It has timed out, and no lookup has succeeded since.
    TimedOut,
    /// It has timed out, but the edge has since shown that it can serve another image.
    ImageTimedOut,
}

impl Timeouts {
    /// Records that a lookup or an open has timed out.
    pub(super) fn record_timeout(&self, name: ImageName, took: Duration) {
        let mut waits = self.recent();
        waits.retain(|wait| wait.name != name);
        waits.push(Wait {
            name,
            ended: Instant::now(),
            took,
            outcome: Outcome::TimedOut,
        });
    }

    /// Records that a lookup has succeeded.
    pub(super) fn record_ready(&self, name: ImageName, took: Duration) {
        let mut waits = self.recent();
        let mut earlier = Duration::ZERO;
        for wait in waits.iter_mut() {
            if wait.outcome == Outcome::TimedOut {
                earlier = earlier.max(wait.took);
                wait.outcome = Outcome::ImageTimedOut;
            }
        }

        let took = earlier + took;
        if took + MAX_WAIT > MAX_TOTAL_WAIT {
            waits.push(Wait {
                name,
                ended: Instant::now(),
                took,
                outcome: Outcome::Ready,
            });
        }
    }

    /// Returns the limits for a lookup of an unused image, or `None` if the image is hidden.
    pub(super) fn lookup_limits(&self, name: ImageName) -> Option<LookupLimits> {
        let waits = self.recent();
        let mut own = waits.iter().filter(|wait| wait.name == name);
        if own.any(|wait| wait.outcome != Outcome::Ready) {
            return None;
        }

        let mut timeouts = waits
            .iter()
            .filter(|wait| wait.outcome == Outcome::TimedOut);
        match (timeouts.next(), timeouts.next()) {
            (None, _) => Some(LookupLimits {
                without_progress: STALL_TIMEOUT,
                in_all: MAX_WAIT,
            }),
            (Some(timeout), None) => {
                // Leave time for the open.
                let left = MAX_TOTAL_WAIT.saturating_sub(timeout.took + STALL_TIMEOUT);
                Some(LookupLimits {
                    without_progress: SHORT_STALL_TIMEOUT,
                    in_all: left.min(MAX_WAIT),
                })
            }
            (Some(_), Some(_)) => None,
        }
    }

    /// Returns the limit for an open. It is lower after a slow lookup, which has fetched the data that the open needs.
    pub(super) fn open_limit(&self, name: ImageName) -> Duration {
        let waits = self.recent();
        let lookups = waits
            .iter()
            .filter(|wait| wait.name == name && wait.outcome == Outcome::Ready);
        let took = lookups.map(|wait| wait.took).max().unwrap_or_default();
        let left = MAX_TOTAL_WAIT.saturating_sub(took);
        left.clamp(STALL_TIMEOUT, MAX_WAIT)
    }

    fn recent(&self) -> MutexGuard<'_, Vec<Wait>> {
        let mut waits = self.0.lock();
        waits.retain(|wait| wait.ended.elapsed() < MEMORY);
        waits
    }
}

#[cfg(test)]
mod tests {
    use glimpse_base::ImageId;
    use tokio::time::advance;

    use super::*;

    fn name(number: u8) -> ImageName {
        ImageName::new(ImageId([number; 16]), &[0; 32])
    }

    #[tokio::test(start_paused = true)]
    async fn two_timeouts_in_a_row_hide_all_images_for_a_while() {
        let timeouts = Timeouts::default();
        let usual = timeouts.lookup_limits(name(3));

        // Concurrent boots of one image count once.
        timeouts.record_timeout(name(1), STALL_TIMEOUT);
        timeouts.record_timeout(name(1), STALL_TIMEOUT);
        assert_eq!(timeouts.lookup_limits(name(1)), None);
        let limits = timeouts.lookup_limits(name(2)).unwrap();
        assert_eq!(limits.without_progress, SHORT_STALL_TIMEOUT);

        timeouts.record_timeout(name(2), SHORT_STALL_TIMEOUT);
        assert_eq!(timeouts.lookup_limits(name(3)), None);

        advance(MEMORY).await;
        assert_eq!(timeouts.lookup_limits(name(1)), usual);
    }

    #[tokio::test(start_paused = true)]
    async fn timeouts_on_a_working_edge_hide_only_their_images() {
        let timeouts = Timeouts::default();
        let usual = timeouts.lookup_limits(name(0));
        for number in 1..4 {
            timeouts.record_timeout(name(number), STALL_TIMEOUT);
            timeouts.record_ready(name(0), Duration::ZERO);
            assert_eq!(timeouts.lookup_limits(name(number)), None);
            assert_eq!(timeouts.lookup_limits(name(9)), usual);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn longest_waits_stay_within_novas_limit() {
        for earlier in [None, Some(STALL_TIMEOUT), Some(MAX_WAIT)] {
            let timeouts = Timeouts::default();
            if let Some(took) = earlier {
                timeouts.record_timeout(name(1), took);
            }
            let lookup = timeouts.lookup_limits(name(2)).unwrap().in_all;
            timeouts.record_ready(name(2), lookup);
            // Nova looks again before it opens the image.
            timeouts.record_ready(name(2), Duration::ZERO);

            let total = earlier.unwrap_or_default() + lookup + timeouts.open_limit(name(2));
            assert_eq!(total, MAX_TOTAL_WAIT, "{earlier:?}");
            assert_eq!(timeouts.open_limit(name(1)), MAX_WAIT);
        }
    }
}
