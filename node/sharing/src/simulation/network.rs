//! The machines' links to a switch that is never the limit. A link carries data in the order in which it was handed
//! over. Each transfer hands over one piece at a time, so transfers share a link evenly.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// The bytes per second of a link in each direction: 20 Mbit/s. The clock rounds each piece up to whole milliseconds,
/// which costs a little more than the packets' headers would.
pub(super) const RATE: u32 = 2_500_000;

/// The least time that data takes from one machine to another.
pub(super) const LATENCY: Duration = Duration::from_millis(1);

pub(super) struct Link {
    outgoing: Mutex<Direction>,
    incoming: Mutex<Direction>,
}

#[derive(Clone)]
struct Direction {
    rate: u32,
    free_at: Instant,
    carried: usize,
}

impl Direction {
    /// Queues `bytes`, and returns when the last of them has passed.
    fn carry(&mut self, bytes: usize, now: Instant) -> Instant {
        self.carried += bytes;
        self.free_at = self.free_at.max(now) + Duration::from_secs(bytes as u64) / self.rate;
        self.free_at
    }
}

impl Link {
    pub(super) fn new(rate: u32) -> Self {
        let direction = Direction {
            rate,
            free_at: Instant::now(),
            carried: 0,
        };
        Self {
            outgoing: Mutex::new(direction.clone()),
            incoming: Mutex::new(direction),
        }
    }

    pub(super) fn set_rate(&self, rate: u32) {
        self.outgoing.lock().rate = rate;
        self.incoming.lock().rate = rate;
    }

    pub(super) fn sent(&self) -> usize {
        self.outgoing.lock().carried
    }

    pub(super) fn received(&self) -> usize {
        self.incoming.lock().carried
    }

    /// Returns when `bytes` have arrived at the other end of `to`.
    pub(super) async fn send(&self, to: &Self, bytes: usize, latency: Duration) {
        let now = Instant::now();
        let left_at = self.outgoing.lock().carry(bytes, now);
        let arrived_at = to.incoming.lock().carry(bytes, now);
        sleep_until(left_at.max(arrived_at) + latency).await;
    }
}
