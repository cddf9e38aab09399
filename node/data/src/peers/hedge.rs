//! Decides when a peer is taking too long to deliver a chunk, so that a hedged request goes to the next node in the
//! chunk's list of owners.
//!
//! Keepalives show that a peer is alive, but not whether a delay is due to the peer or to the store. The timeout
//! therefore follows the store's latency, as measured by this node's own reads, so a persistently slow store is still
//! read only once per chunk. If a store stalls suddenly, the reads in flight are repeated by one more node each time
//! the wait doubles, not by all nodes at once.

use std::{sync::Arc, time::Duration};

use glimpse_cluster::Peer;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::stores::read_limiter::ReadLimiter;

/// A request to a peer for a chunk times out after this many times the store's average latency.
const LATE_FACTOR: u32 = 8;

/// How many times per `cache.peer_timeout` a waiting fetch recomputes its timeout, which follows the store's latency.
const CHECKS_PER_TIMEOUT: u32 = 4;

/// Tracks the peers asked for one chunk, and decides when they have taken so long that the next node should be asked.
pub(crate) struct HedgeTimer {
    /// How many of the peers have timed out, and when the timeout of the next one started.
    late: Mutex<(usize, Instant)>,
    /// The read limiter of the chunk's store, which tracks that store's average latency.
    limiter: Option<Arc<ReadLimiter>>,
    /// The minimum timeout, `cache.peer_timeout`.
    min_timeout: Duration,
    /// The peers that were asked and have not responded, in request order.
    pending: Mutex<Vec<Peer>>,
}

impl HedgeTimer {
    /// Creates a timer and starts the timeout for the first peer.
    pub(crate) fn new(limiter: Option<Arc<ReadLimiter>>, min_timeout: Duration) -> Self {
        Self {
            late: Mutex::new((0, Instant::now())),
            limiter,
            min_timeout,
            pending: Mutex::default(),
        }
    }

    /// Returns how long to wait for the first peer that is asked for the chunk. The wait doubles for each further peer.
    pub(crate) fn timeout(&self) -> Duration {
        let latency = self
            .limiter
            .as_ref()
            .and_then(|limiter| limiter.average_latency());
        let latency = latency.unwrap_or(self.min_timeout);
        self.min_timeout.max(latency.saturating_mul(LATE_FACTOR))
    }

    /// Records that a request was sent to `node`.
    pub(super) fn record_request(&self, node: &Peer) {
        self.pending.lock().push(node.clone());
    }

    /// Records that the request to `node` has ended. Returns the first peer asked earlier that has not responded.
    pub(super) fn record_response(&self, node: &Peer) -> Option<Peer> {
        let slow_peer = self
            .oldest_pending_peer()
            .filter(|slow_peer| slow_peer != node);
        self.pending.lock().retain(|asked| asked != node);
        slow_peer
    }

    /// Returns the peer that has not responded for the longest. Peers asked later may merely be waiting for it.
    pub(crate) fn oldest_pending_peer(&self) -> Option<Peer> {
        self.pending.lock().first().cloned()
    }

    /// Waits until `late` peers have timed out, at which point the next node should read the chunk.
    pub(crate) async fn wait_for_peer_timeouts(&self, late: usize) {
        while self.count_timed_out_peers() < late {
            sleep(self.min_timeout / CHECKS_PER_TIMEOUT).await;
        }
    }

    /// Returns how many peers have timed out. Each peer's timeout starts when the previous one expires, so that a drop
    /// in the store's latency does not expire them all at once.
    fn count_timed_out_peers(&self) -> usize {
        let (late, since) = &mut *self.late.lock();
        let times = u32::try_from(*late).map_or(u32::MAX, |late| 2_u32.saturating_pow(late));
        if since.elapsed() >= self.timeout().saturating_mul(times) {
            (*late, *since) = (*late + 1, Instant::now());
        }
        *late
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    async fn hedge_start_times(hedge: &HedgeTimer) -> [u64; 3] {
        let mut turns = [0; 3];
        let asked = Instant::now();
        for (late, turn) in turns.iter_mut().enumerate() {
            hedge.wait_for_peer_timeouts(late + 1).await;
            *turn = asked.elapsed().as_secs();
        }
        turns
    }

    #[tokio::test(start_paused = true)]
    async fn hedge_timeout_doubles_for_each_peer() {
        let limiter = ReadLimiter::new(1);
        let hedge = || HedgeTimer::new(Some(Arc::clone(&limiter)), SECOND);
        assert_eq!(
            hedge_start_times(&hedge()).await,
            [8, 24, 56],
            "nothing is known"
        );
        limiter.record_latency(SECOND / 100);
        assert_eq!(hedge_start_times(&hedge()).await, [1, 3, 7]);
        for _ in 0..100 {
            limiter.record_latency(5 * SECOND);
        }
        let slow = hedge_start_times(&hedge()).await;
        assert!(slow[0] >= 39 && slow[2] >= 7 * 39, "{slow:?}");
    }

    #[tokio::test]
    async fn only_oldest_pending_peer_counts_as_slow() {
        let hedge = HedgeTimer::new(None, SECOND);
        let node = |raft_id| Peer {
            raft_id,
            name: String::new(),
        };
        for id in 1..=4 {
            hedge.record_request(&node(id));
        }
        assert_eq!(hedge.record_response(&node(2)), Some(node(1)));
        assert_eq!(hedge.record_response(&node(4)), Some(node(1)));
        assert_eq!(hedge.record_response(&node(1)), None);
        assert_eq!(hedge.oldest_pending_peer(), Some(node(3)));
    }

    #[tokio::test(start_paused = true)]
    async fn hedge_timeout_follows_latency_changes() {
        let limiter = ReadLimiter::new(1);
        let hedge = HedgeTimer::new(Some(Arc::clone(&limiter)), SECOND);
        let known = async {
            sleep(5 * SECOND - SECOND / 100).await;
            limiter.record_latency(SECOND / 100);
        };
        assert_eq!(tokio::join!(hedge_start_times(&hedge), known).0, [5, 7, 11]);
    }
}
