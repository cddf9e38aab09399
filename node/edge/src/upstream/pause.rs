//! Pauses prefetches while a boot on another host needs the upstream's link.
//!
//! They pause after each chunk, for a multiple of its duration. They thus leave most of the link to the boot, whatever
//! its speed, and never stop.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// A pause lasts this many times the chunk's duration, up to a limit.
const PAUSE_FACTOR: u32 = 3;
const MAX_PAUSE: Duration = Duration::from_secs(3);

/// When this edge last heard of a boot, and until when its prefetches wait.
#[derive(Default)]
pub(super) struct Pause {
    heard_at: Mutex<Option<Instant>>,
    resume_at: Mutex<Option<Instant>>,
}

impl Pause {
    pub(super) fn note_boot(&self) {
        *self.heard_at.lock() = Some(Instant::now());
    }

    pub(super) fn has_heard_of_boot_within(&self, period: Duration) -> bool {
        let heard_at = *self.heard_at.lock();
        heard_at.is_some_and(|at| at.elapsed() <= period)
    }

    /// Begins a pause if this edge has heard of a boot during the fetch that has just ended.
    pub(super) fn end_fetch(&self, took: Duration) {
        if self.has_heard_of_boot_within(took) {
            let pause = MAX_PAUSE.min(took.saturating_mul(PAUSE_FACTOR));
            *self.resume_at.lock() = Some(Instant::now() + pause);
        }
    }

    /// Returns a permit from `acquire` once there is no pause.
    pub(super) async fn admit<F: Future>(&self, acquire: impl Fn() -> F) -> F::Output {
        loop {
            let permit = acquire().await;
            let resume_at = *self.resume_at.lock();
            let Some(resume_at) = resume_at.filter(|at| *at > Instant::now()) else {
                return permit;
            };

            // This host's other fetches may need the permit during the pause.
            drop(permit);
            sleep_until(resume_at).await;
        }
    }
}
