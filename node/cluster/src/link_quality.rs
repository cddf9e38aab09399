//! Finds out whether the link to a peer loses packets or is full.
//!
//! Each round sends several probes at once, on separate connections. A lost packet delays only its own probe, until TCP
//! sends it again, whereas a busy CPU at either end delays all of them alike. A full link delays even the fastest probe
//! of every round.

use std::{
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
/// A round has waited in a queue if its fastest probe takes this much longer than twice the link's usual time.
const QUEUE_DELAY: Duration = Duration::from_millis(12);
/// A link is full after this many such rounds in a row.
const QUEUED_ROUNDS: u32 = 10;
/// How much the usual time may rise in each round, so that a longer route is accepted in the end.
const DRIFT: Duration = Duration::from_micros(2);

/// The recent rounds on one link.
#[derive(Default)]
struct LinkQuality {
    /// One bit for each round, which is set if it lost a packet.
    losses: u16,
    is_lossy: bool,
    /// The shortest round-trip time.
    usual: Option<Duration>,
    queued_rounds: u32,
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
        let is_queued = fastest > usual * 2 + QUEUE_DELAY;
        self.queued_rounds = if is_queued {
            self.queued_rounds.saturating_add(1)
        } else {
            0
        };
    }

    fn is_poor(&self) -> bool {
        self.is_lossy || self.queued_rounds >= QUEUED_ROUNDS
    }
}

/// Measures the link to a peer for as long as it is a member.
pub(crate) async fn measure_periodically(raft_id: u64, cluster: &Arc<Cluster>) {
    let mut quality = LinkQuality::default();
    while let Some(peer) = cluster.members.get(raft_id) {
        if !peer.is_on_loopback() && cluster.condition_of(raft_id).is_some() {
            // Leave connections for the probes that decide whether the peer is reachable.
            let probes = 0..PROBES.min(cluster.config.requests / 2);
            let probes = Vec::from_iter(probes.map(|_| time_probe(raft_id, cluster)));
            let times = join_all(probes).await;
            quality.record(times.into_iter().flatten().collect());
            cluster
                .own_condition
                .set_poor_link(raft_id, quality.is_poor());
        }
        sleep(INTERVAL).await;
    }
    cluster.own_condition.set_poor_link(raft_id, false);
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
        quality.is_poor()
    }

    #[test]
    fn loss_and_full_link_are_found_and_cleared() {
        let quality = &mut LinkQuality::default();
        assert!(is_poor_after(quality, &[QUICK, [1, 205, 1, 2]]));
        assert!(!is_poor_after(quality, &[QUICK]));
        assert!(is_poor_after(quality, &[[30; 4]]));
        assert!(!is_poor_after(quality, &[QUICK]));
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
