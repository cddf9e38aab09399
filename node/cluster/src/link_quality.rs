//! Measures how much the link to a peer delays requests, because it loses packets or is full.
//!
//! Each round sends several probes at once, on separate connections. A lost packet delays only its own probe, until TCP
//! sends it again, whereas a busy CPU at either end delays all of them alike. A full link delays even the fastest probe
//! of most rounds.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use crate::{Cluster, probes::send_probe_request};

/// The pause between rounds, and the time limit of a round.
const INTERVAL: Duration = Duration::from_secs(1);
/// The number of probes in a round.
const PROBES: usize = 8;
/// A probe that takes this much longer than the median has lost a packet. Linux resends after 200 ms or more.
const RESEND_DELAY: Duration = Duration::from_millis(170);
/// A link is lossy once this many of the last 16 rounds have lost a packet, and until half as many have.
const LOSSY_ROUNDS: u32 = 5;
/// The time spent in queues is the median of this many rounds. Even a full link's queue is empty now and then.
const QUEUE_ROUNDS: usize = 7;
/// A shorter delay is never a fault.
const MIN_POOR_DELAY: Duration = Duration::from_millis(8);
/// How much the usual time may rise in each round, so that a longer route is accepted in the end.
const DRIFT: Duration = Duration::from_micros(2);

/// The delay that one member has measured to each peer, by Raft id.
pub(crate) type LinkDelays = BTreeMap<u64, Duration>;

/// The recent rounds on one link.
#[derive(Default)]
struct LinkQuality {
    /// One bit for each round, which is set if it lost a packet.
    losses: u16,
    is_lossy: bool,
    /// The shortest round-trip time.
    usual: Option<Duration>,
    /// By how much the fastest probe of each recent round exceeded twice the usual time.
    queue_times: [Duration; QUEUE_ROUNDS],
}

impl LinkQuality {
    /// Records the round-trip times of one round.
    fn record(&mut self, mut times: Vec<Duration>) {
        times.sort_unstable();
        let [fastest, .., slowest] = times[..] else {
            return;
        };
        let median = times[times.len() / 2];
        self.losses = (self.losses << 1) | u16::from(slowest > median + RESEND_DELAY);
        let losses = self.losses.count_ones();
        self.is_lossy = losses >= LOSSY_ROUNDS || self.is_lossy && losses > LOSSY_ROUNDS / 2;

        let usual = self
            .usual
            .map_or(fastest, |usual| fastest.min(usual + DRIFT));
        self.usual = Some(usual);
        self.queue_times.rotate_right(1);
        self.queue_times[0] = fastest.saturating_sub(usual * 2);
    }

    fn delay(&self) -> Duration {
        let mut times = self.queue_times;
        times.sort_unstable();
        times[QUEUE_ROUNDS / 2] + RESEND_DELAY * u32::from(self.is_lossy)
    }
}

/// Returns true if even the best link of `member` is much slower than the best links of half of its peers.
///
/// If the member already has the fault (`was_poor`), any difference is enough, because the peers' links get busier
/// when they take over its clients.
pub(crate) fn has_poor_link(
    member: u64,
    links: &BTreeMap<u64, LinkDelays>,
    was_poor: bool,
) -> bool {
    let measured = |from: u64, to: u64| links.get(&from)?.get(&to).copied();
    let peers = || links.keys().copied().filter(|id| *id != member);
    let best_link_of = |from: u64| {
        peers()
            .filter(|to| *to != from)
            .map(|to| {
                measured(from, to)
                    .max(measured(to, from))
                    .unwrap_or_default()
            })
            .min()
    };

    let mut others = Vec::from_iter(peers().filter_map(best_link_of));
    others.sort_unstable();
    let median = others.get(others.len().saturating_sub(1) / 2).copied();

    let factor = if was_poor { 1 } else { 2 };
    best_link_of(member)
        .zip(median)
        .is_some_and(|(own, median)| own >= MIN_POOR_DELAY && own / factor > median)
}

/// Measures the link to a peer for as long as it is a member.
pub(crate) async fn measure_periodically(raft_id: u64, cluster: &Arc<Cluster>) {
    let delays = &cluster.own_condition.link_delays;
    let mut quality = LinkQuality::default();
    while let Some(peer) = cluster.members.get(raft_id) {
        if !peer.is_on_loopback() && cluster.condition_of(raft_id).is_some() {
            // Leave connections for the probes that decide whether the peer is reachable.
            let probes = 0..PROBES.min(cluster.config.requests / 2);
            let probes = Vec::from_iter(probes.map(|_| time_probe(raft_id, cluster)));
            let times = join_all(probes).await;
            quality.record(times.into_iter().flatten().collect());
            delays.lock().insert(raft_id, quality.delay());
        }
        sleep(INTERVAL).await;
    }
    delays.lock().remove(&raft_id);
}

/// Returns the round-trip time of one probe, up to [`INTERVAL`], or `None` if it fails.
async fn time_probe(raft_id: u64, cluster: &Arc<Cluster>) -> Option<Duration> {
    let began = Instant::now();
    match timeout(INTERVAL, send_probe_request(cluster, raft_id)).await {
        Ok(Err(_)) => None,
        Ok(Ok(_)) | Err(_) => Some(began.elapsed()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUICK: [u64; 4] = [1, 1, 2, 2];

    /// Repeats rounds whose times are given in milliseconds.
    fn is_poor_after(quality: &mut LinkQuality, rounds: &[[u64; 4]]) -> bool {
        for round in rounds.iter().cycle().take(20) {
            quality.record(round.map(Duration::from_millis).to_vec());
        }
        quality.delay() >= MIN_POOR_DELAY
    }

    #[test]
    fn loss_and_full_link_are_found_and_cleared() {
        let quality = &mut LinkQuality::default();
        assert!(is_poor_after(quality, &[QUICK, [1, 205, 1, 2]]));
        assert!(!is_poor_after(quality, &[QUICK]));
        assert!(is_poor_after(quality, &[[30; 4]]));
        assert!(is_poor_after(quality, &[[13; 4], [11; 4], [30; 4], QUICK]));
        assert!(!is_poor_after(quality, &[QUICK]));
    }

    /// Returns the members with a poor link, given the milliseconds that each has measured to each other.
    fn members_with_poor_link<const N: usize>(delays: [[u64; N]; N], was_poor: bool) -> Vec<u64> {
        let delays =
            delays.map(|row| LinkDelays::from_iter((0..).zip(row.map(Duration::from_millis))));
        let links = BTreeMap::from_iter((0..).zip(delays));
        Vec::from_iter((0..N as u64).filter(|id| has_poor_link(*id, &links, was_poor)))
    }

    #[test]
    fn poor_links_are_blamed_only_on_their_common_member() {
        for was_poor in [false, true] {
            assert_eq!(
                members_with_poor_link([[0, 30, 0], [0; 3], [30, 0, 0]], was_poor),
                [0]
            );
            assert!(members_with_poor_link([[0, 30, 0], [30, 0, 0], [0; 3]], was_poor).is_empty());
            assert!(
                members_with_poor_link([[0, 30, 0], [0, 0, 30], [30, 0, 0]], was_poor).is_empty()
            );
            assert!(members_with_poor_link([[0, 30], [30, 0]], was_poor).is_empty());
            assert!(members_with_poor_link([[0, 5, 5], [0; 3], [0; 3]], was_poor).is_empty());
        }
    }

    #[test]
    fn busy_peers_neither_hide_nor_clear_a_full_link() {
        let with_peers_at = |delay| [[0, 40, 40], [0, 0, delay], [0; 3]];
        assert_eq!(members_with_poor_link(with_peers_at(15), false), [0]);
        assert!(members_with_poor_link(with_peers_at(30), false).is_empty());
        assert_eq!(members_with_poor_link(with_peers_at(30), true), [0]);
        assert!(members_with_poor_link(with_peers_at(50), true).is_empty());
    }

    #[test]
    fn few_idle_members_do_not_make_the_busy_ones_faulty() {
        let with_queues = |queues: [u64; 7]| queues.map(|from| queues.map(|to| from + to));
        assert!(members_with_poor_link(with_queues([20, 20, 20, 20, 20, 0, 0]), false).is_empty());
        assert_eq!(
            members_with_poor_link(with_queues([20, 20, 0, 0, 0, 0, 0]), false),
            [0, 1]
        );
    }

    #[test]
    fn distance_and_busy_cpu_are_no_poor_link() {
        let quality = &mut LinkQuality::default();
        assert!(!is_poor_after(quality, &[[250, 260, 270, 280]]));
        assert!(!is_poor_after(
            quality,
            &[[400; 4], [2, 300, 300, 310], QUICK]
        ));
    }
}
