//! Decides when to send a hedged request for a chunk to the next owner.
//!
//! Heartbeats show that a peer is alive, but not whether a delay is due to the peer or to the store. The store's
//! latency is estimated from the chunks that this node reads as their owner, so a persistently slow store is still read
//! only once per chunk. If a store stalls suddenly, the reads in flight are repeated by one more node each time the
//! wait doubles, not by all nodes at once.

use std::{sync::Arc, time::Duration};

use glimpse_cluster::Peer;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::stores::read_limiter::Places;

/// An owner is late once it has taken this many times the usual latency.
const LATE: u32 = 8;

/// How many times per minimum timeout a waiter checks again, since the usual latency may have become known meanwhile.
const LOOKS: u32 = 4;

/// The hedging state of one chunk fetch.
pub(crate) struct Line {
    /// How many owners are late, and when the next owner's turn began.
    late: Mutex<(usize, Instant)>,
    /// The read limiter of the chunk's store, which tracks the usual latency.
    places: Option<Arc<Places>>,
    /// The minimum timeout, `cache.peer_timeout`.
    least: Duration,
    /// The peers that were asked and have not responded, in request order.
    unanswered: Mutex<Vec<Peer>>,
}

impl Line {
    /// Starts the timer for the first owner.
    pub(crate) fn new(places: Option<Arc<Places>>, least: Duration) -> Self {
        Self {
            late: Mutex::new((0, Instant::now())),
            places,
            least,
            unanswered: Mutex::default(),
        }
    }

    /// Returns the timeout for the first owner. It doubles for each further owner.
    pub(super) fn patience(&self) -> Duration {
        let usual = self.places.as_ref().and_then(|places| places.usual());
        let usual = usual.unwrap_or(self.least);
        self.least.max(usual.saturating_mul(LATE))
    }

    /// Records that a request was sent to `node`.
    pub(super) fn asks(&self, node: &Peer) {
        self.unanswered.lock().push(node.clone());
    }

    /// Records that the request to `node` has ended. Returns the [`Line::laggard`] if that peer was asked earlier.
    pub(super) fn heard(&self, node: &Peer) -> Option<Peer> {
        let laggard = self.laggard().filter(|laggard| laggard != node);
        self.unanswered.lock().retain(|asked| asked != node);
        laggard
    }

    /// Returns the earliest peer that has not responded. Later peers may merely be waiting for that one.
    pub(crate) fn laggard(&self) -> Option<Peer> {
        self.unanswered.lock().first().cloned()
    }

    /// Waits until `late` owners have timed out, which makes it the next owner's turn.
    pub(crate) async fn turn(&self, late: usize) {
        while self.count_late() < late {
            sleep(self.least / LOOKS).await;
        }
    }

    /// Returns how many owners have timed out. Each timeout runs from the start of that owner's turn, so that a
    /// shrinking timeout does not expire them all at once.
    fn count_late(&self) -> usize {
        let (late, since) = &mut *self.late.lock();
        let times = u32::try_from(*late).map_or(u32::MAX, |late| 2_u32.saturating_pow(late));
        if since.elapsed() >= self.patience().saturating_mul(times) {
            (*late, *since) = (*late + 1, Instant::now());
        }
        *late
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    async fn turns(line: &Line) -> [u64; 3] {
        let (mut turns, asked) = ([0; 3], Instant::now());
        for (late, turn) in turns.iter_mut().enumerate() {
            line.turn(late + 1).await;
            *turn = asked.elapsed().as_secs();
        }
        turns
    }

    #[tokio::test(start_paused = true)]
    async fn each_in_line_has_twice_the_time_of_the_one_before_and_a_slow_store_gives_more() {
        let places = Places::new(1);
        let line = || Line::new(Some(Arc::clone(&places)), SECOND);
        assert_eq!(turns(&line()).await, [8, 24, 56], "nothing is known");
        places.note_usual(SECOND / 100);
        assert_eq!(turns(&line()).await, [1, 3, 7]);
        for _ in 0..100 {
            places.note_usual(5 * SECOND);
        }
        let slow = turns(&line()).await;
        assert!(slow[0] >= 39 && slow[2] >= 7 * 39, "{slow:?}");
    }

    #[tokio::test]
    async fn only_the_first_who_has_not_answered_is_blamed() {
        let line = Line::new(None, SECOND);
        let node = |raft_id| Peer {
            raft_id,
            name: String::new(),
        };
        for id in 1..=4 {
            line.asks(&node(id));
        }
        assert_eq!(line.heard(&node(2)), Some(node(1)));
        assert_eq!(line.heard(&node(4)), Some(node(1)));
        assert_eq!(line.heard(&node(1)), None);
        assert_eq!(line.laggard(), Some(node(3)));
    }

    #[tokio::test(start_paused = true)]
    async fn what_becomes_known_meanwhile_counts_and_leaves_each_its_time() {
        let places = Places::new(1);
        let line = Line::new(Some(Arc::clone(&places)), SECOND);
        let known = async {
            sleep(5 * SECOND - SECOND / 100).await;
            places.note_usual(SECOND / 100);
        };
        assert_eq!(tokio::join!(turns(&line), known).0, [5, 7, 11]);
    }
}
