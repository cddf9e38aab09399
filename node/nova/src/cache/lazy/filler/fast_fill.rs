//! Adapts the fill to a fast link, unless `edge.nova.completion_delay` is set.
//!
//! The rest of an image is fetched at once if the link can deliver it within seconds. That saves a guest round trips. If
//! the upstream is so near that these cost less than the CPU time for a chunk, fetching ahead only competes with the
//! guest. A miss then fetches nothing but its own blocks, and the fill waits for pauses in the guest's reads.

use std::{
    sync::{
        OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use glimpse_cache::CHUNK_SIZE;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::Filler;
use crate::cache::lazy::pacing::Pace;

/// A link is fast if it can deliver the rest of the image in this time.
const FAST_FILL_SECONDS: u64 = 5;

/// The factor by which the link's compression usually shrinks a raw disk's data.
const TYPICAL_COMPRESSION: u64 = 2;

/// After this time the link has evidently become slower, and the fill makes way for guests as on any other.
const MAX_DURATION: Duration = Duration::from_secs(30);

/// How often the link's rate is checked. It changes with every piece of data, so a notification would cost more.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// An upstream that responds sooner is near. The time includes its own work on the request.
const NEAR_ROUND_TRIP: Duration = Duration::from_millis(2);

/// From this many bytes per second on, a near upstream's link is no reason to fetch ahead, whatever the image's size.
const CHEAP_MISS_RATE: u64 = 32 << 20;

/// While misses take less on average, the upstream is not short of capacity.
const QUICK_MISS: Duration = Duration::from_millis(10);

pub(super) struct FastFill {
    began: OnceLock<Instant>,
    /// Stays true once it is. A busy host measures a fast link as slow, but never the reverse.
    are_misses_cheap: AtomicBool,
    /// The moving average of the time for which guests have waited for blocks.
    miss_time: Mutex<Duration>,
    /// The factor by which the link should shrink the image's data. Formats other than raw may be compressed already.
    compression: u64,
}

impl FastFill {
    pub(super) fn new(is_source_raw: bool) -> Self {
        Self {
            began: OnceLock::new(),
            are_misses_cheap: AtomicBool::new(false),
            miss_time: Mutex::default(),
            compression: if is_source_raw {
                TYPICAL_COMPRESSION
            } else {
                1
            },
        }
    }

    fn is_running(&self) -> bool {
        let began = self.began.get();
        began.is_some_and(|began| began.elapsed() < MAX_DURATION)
    }

    pub(super) fn record_miss_time(&self, took: Duration) {
        let mut average = self.miss_time.lock();
        *average = (*average * 7 + took) / 8;
    }
}

impl Filler {
    /// Returns true if a miss should fetch only its own blocks.
    pub(super) fn are_misses_cheap(&self) -> bool {
        let known = &self.fast_fill.are_misses_cheap;
        if known.load(Ordering::Relaxed) {
            return true;
        }
        let upstream = &self.nova.plane.upstream;
        let is_near = upstream
            .round_trip_time()
            .is_some_and(|time| time < NEAR_ROUND_TRIP);
        let is_fast =
            self.fast_fill.is_running() || upstream.link.measured_rate() >= Some(CHEAP_MISS_RATE);
        let are_cheap = is_near && is_fast && self.nova.config.completion_delay.is_none();
        known.fetch_or(are_cheap, Ordering::Relaxed) || are_cheap
    }

    /// Returns true if the upstream should send a guest's blocks even if other hosts want them too. Hosts share only whole
    /// chunks, which take longer unless so many hosts boot that the upstream falls behind.
    pub(super) fn is_upstream_quicker_than_peers(&self) -> bool {
        self.are_misses_cheap() && *self.fast_fill.miss_time.lock() < QUICK_MISS
    }

    /// Returns how the fill makes way for guests, or `None` if they gain more from the fill than they lose by it.
    pub(super) fn pace(&self) -> Option<Pace> {
        if self.are_misses_cheap() {
            Some(Pace::QUICK)
        } else if self.fast_fill.is_running() {
            None
        } else {
            Some(Pace::SLOW)
        }
    }

    /// Begins the fast fill if the rest of the image would take so little time that guests gain from fetching it at
    /// once. Returns true if it would.
    pub(super) fn begin_fast_fill_if_link_allows(&self) -> bool {
        let missing = self.backing.missing_count() as u64 * u64::from(CHUNK_SIZE);
        let link_bytes = missing.min(self.image.size()) / self.fast_fill.compression;
        let is_fast = self.nova.config.completion_delay.is_none()
            && self.nova.plane.upstream.link.measured_rate()
                >= Some(link_bytes / FAST_FILL_SECONDS);
        if is_fast {
            self.fast_fill.began.get_or_init(Instant::now);
        }
        is_fast
    }

    /// Returns once the fast fill has begun.
    pub(super) async fn wait_for_fast_link(&self) {
        if self.nova.config.completion_delay.is_some() {
            return std::future::pending().await;
        }
        while !self.begin_fast_fill_if_link_allows() {
            sleep(CHECK_INTERVAL).await;
        }
    }
}
