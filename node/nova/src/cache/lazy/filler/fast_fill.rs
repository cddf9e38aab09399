//! Decides whether the rest of an image is fetched at once, because the link can deliver it within seconds.
//!
//! Fetching ahead saves a guest round trips. If the upstream is so near that these cost less than the CPU time for a
//! chunk, it only competes with the guest. A miss then fetches nothing more, and the fill runs between misses.

use std::{sync::OnceLock, time::Duration};

use glimpse_cache::CHUNK_SIZE;
use glimpse_edge::upstream::Upstream;
use tokio::time::{Instant, sleep};

use super::Filler;

/// A link is fast if it can deliver the rest of the image in this time.
const FAST_FILL_SECONDS: u64 = 5;

/// The factor by which the link's compression usually shrinks a raw disk's data.
const TYPICAL_COMPRESSION: u64 = 2;

/// After this time the link has evidently become slower, and the fill makes way for guests as on any other.
const MAX_DURATION: Duration = Duration::from_secs(30);

/// How often the link's rate is checked. It changes with every piece of data, so a notification would cost more.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// An upstream with a shorter round-trip time is near.
const NEAR_ROUND_TRIP: Duration = Duration::from_millis(1);

/// With a near upstream, the fill pauses for at least this long after each miss.
pub(super) const PAUSE_AFTER_MISS: Duration = Duration::from_millis(10);

pub(super) struct FastFill {
    began: OnceLock<Instant>,
    /// This is decided at the open, because the fill itself slows the responses.
    is_upstream_near: bool,
    /// The factor by which the link should shrink the image's data. Formats other than raw may be compressed already.
    compression: u64,
}

impl FastFill {
    pub(super) fn new(upstream: &Upstream, is_source_raw: bool) -> Self {
        let round_trip = upstream.round_trip_time();
        Self {
            began: OnceLock::new(),
            is_upstream_near: round_trip.is_some_and(|time| time < NEAR_ROUND_TRIP),
            compression: if is_source_raw {
                TYPICAL_COMPRESSION
            } else {
                1
            },
        }
    }

    pub(super) fn is_running(&self) -> bool {
        let began = self.began.get();
        began.is_some_and(|began| began.elapsed() < MAX_DURATION)
    }

    /// Returns true if a miss should fetch only its own blocks.
    pub(super) fn are_misses_cheap(&self) -> bool {
        self.is_upstream_near && self.is_running()
    }
}

impl Filler {
    /// Returns once the rest of the image would take so little time that guests gain from fetching it at once.
    pub(super) async fn wait_for_fast_link(&self) {
        if self.nova.config.completion_delay.is_some() {
            return std::future::pending().await;
        }

        let missing = self.backing.missing_count() as u64 * u64::from(CHUNK_SIZE);
        let link_bytes = missing.min(self.image.size()) / self.fast_fill.compression;
        let needed_rate = link_bytes / FAST_FILL_SECONDS;
        let link = &self.nova.plane.upstream.link;
        while link.measured_rate().is_none_or(|rate| rate < needed_rate) {
            sleep(CHECK_INTERVAL).await;
        }
        self.fast_fill.began.get_or_init(Instant::now);
    }
}
