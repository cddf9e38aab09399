//! When the next in line is asked for a chunk besides who is to read it for all.
//!
//! Signs of life tell that a node works, but not whether it is slow or its store. The store shows in what the chunks take
//! that this node reads for all. So one that is slow for long is read once all the same. One that stalls of a sudden is asked
//! again for what is under way then: by one more node each time that its silence has doubled, not by all at once.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::{cluster::Peer, data::places::Places};

/// Who takes so many times as long as is usual is late.
const LATE: u32 = 8;

/// Those who wait look so often within the shortest time in which one can be late: what is usual may be known by then.
const LOOKS: u32 = 4;

/// The line for one chunk.
pub(in crate::data) struct Line {
    /// How many are late, and since when the next one has had its turn.
    late: Mutex<(usize, Instant)>,
    /// Of its store.
    places: Option<Arc<Places>>,
    /// `cache.peer_timeout`: nobody is late before.
    least: Duration,
    /// Who was asked and has not answered, in that order.
    unanswered: Mutex<Vec<Peer>>,
}

impl Line {
    /// The first is asked now.
    pub(in crate::data) fn new(places: Option<Arc<Places>>, least: Duration) -> Self {
        Self {
            late: Mutex::new((0, Instant::now())),
            places,
            least,
            unanswered: Mutex::default(),
        }
    }

    /// How long the first may take. Each one after it has twice the time of the one before.
    pub(super) fn patience(&self) -> Duration {
        let usual = self.places.as_ref().and_then(|places| places.usual());
        let usual = usual.unwrap_or(self.least);
        self.least.max(usual.saturating_mul(LATE))
    }

    /// Notes that a node is asked.
    pub(super) fn asks(&self, node: &Peer) {
        self.unanswered.lock().push(node.clone());
    }

    /// Notes that it has answered, or will not; gives the [`Line::laggard`] if that was asked before it.
    pub(super) fn heard(&self, node: &Peer) -> Option<Peer> {
        let laggard = self.laggard().filter(|laggard| laggard != node);
        self.unanswered.lock().retain(|asked| asked != node);
        laggard
    }

    /// The first who has not answered. Those after it may only be waiting for that one themselves.
    pub(in crate::data) fn laggard(&self) -> Option<Peer> {
        self.unanswered.lock().first().cloned()
    }

    /// Returns once so many are late, and it is the next one's turn.
    pub(in crate::data) async fn turn(&self, late: usize) {
        while self.count_late() < late {
            sleep(self.least / LOOKS).await;
        }
    }

    /// Each has its time from its own turn on: where patience shrinks, the turns of all do not come at once.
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
