//! Chooses the node that does a task on behalf of the whole cluster, by rendezvous hashing (Thaler and Ravishankar,
//! 1998). Each node gets a score for the task's key, and the node with the highest score is the owner. All nodes choose
//! the same owner as long as they know the same members. A node that joins or leaves gains or loses only its own keys,
//! and no other keys move.

use std::{
    collections::HashMap,
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use axum::body::Body;
use glimpse_protocol::rendezvous;
use http::Request;
use moka::sync::Cache;
use parking_lot::Mutex;

use crate::{
    Cluster,
    peer_client::{Peer, RequestPurpose},
};

/// Peers that did not respond, and when each was last tried.
#[derive(Default)]
pub(crate) struct UnresponsivePeers(Mutex<HashMap<u64, Instant>>);

/// How long a slow peer is skipped when choosing the node that reads a chunk. Afterwards it is chosen again, and if it
/// is still slow, some chunks are delayed again.
const SLOW_PEER_BACKOFF: Duration = Duration::from_secs(30);

/// Peers that respond but were slower than others within the last [`SLOW_PEER_BACKOFF`].
pub(crate) struct SlowPeers(Cache<u64, ()>);

impl Default for SlowPeers {
    fn default() -> Self {
        Self(Cache::builder().time_to_live(SLOW_PEER_BACKOFF).build())
    }
}

impl SlowPeers {
    /// Marks a peer as slow. Returns false, and does not extend the backoff, if it was already marked.
    fn mark_slow(&self, node: u64) -> bool {
        self.0.entry(node).or_insert(()).is_fresh()
    }

    fn contains(&self, node: u64) -> bool {
        self.0.contains_key(&node)
    }
}

/// Whether a peer is believed to be responsive.
#[derive(Debug, PartialEq, Eq)]
enum PeerHealth {
    Responsive,
    Unresponsive,
    /// The peer did not respond, and it is time to probe it again.
    ProbeDue,
}

impl UnresponsivePeers {
    /// Forgets former members.
    pub(crate) fn retain_members(&self, members: &[u64]) {
        self.0.lock().retain(|node, _| members.contains(node));
    }

    /// Records whether a peer responded. Returns true if its state changed.
    fn set_responsive(&self, node: u64, responded: bool) -> bool {
        let mut unresponsive = self.0.lock();
        if responded {
            unresponsive.remove(&node).is_some()
        } else {
            unresponsive.insert(node, Instant::now()).is_none()
        }
    }

    /// Returns whether a peer is believed to be responsive. For an unresponsive peer, one caller in each `interval` is
    /// told to probe it.
    fn check_health_and_claim_probe(&self, node: u64, interval: Duration) -> PeerHealth {
        match self.0.lock().get_mut(&node) {
            None => PeerHealth::Responsive,
            Some(last) if last.elapsed() < interval => PeerHealth::Unresponsive,
            Some(last) => {
                *last = Instant::now();
                PeerHealth::ProbeDue
            }
        }
    }
}

impl Cluster {
    /// Returns the peers to ask for the chunk or image `key`: those that rendezvous hashing ranks above this node, best
    /// first. Unresponsive, slow and faulty peers are skipped. If none is left, this node does the work itself.
    pub fn owners(self: &Arc<Self>, key: &[u8]) -> Vec<Peer> {
        let mut peers = self.others(None);
        let above = rendezvous::rank(key, self.members.own_id, &mut peers, |peer| peer.raft_id);
        peers.truncate(above);
        peers.retain(|peer| self.is_peer_healthy(peer) && !self.has_left_service(peer));
        peers
    }

    /// Returns true if a peer is responsive and was not recently slow.
    pub fn is_peer_healthy(self: &Arc<Self>, peer: &Peer) -> bool {
        let is_slow = self.has_left_service(peer) && self.is_member_slow(peer.raft_id);
        !is_slow && !self.slow_peers.contains(peer.raft_id) && self.is_responsive(peer)
    }

    /// Returns true if a peer is believed to be responsive. Probes an unresponsive peer in the background when a probe
    /// is due.
    pub fn is_responsive(self: &Arc<Self>, peer: &Peer) -> bool {
        let health = self
            .unresponsive
            .check_health_and_claim_probe(peer.raft_id, self.config.timeout);
        if health == PeerHealth::ProbeDue {
            let cluster = Arc::clone(self);
            let peer = peer.clone();
            // Probe in the background so that no download waits for it.
            glimpse_base::concurrency::spawn(async move {
                let request = Request::head("/").body(Body::empty());
                if let Ok(request) = request {
                    let response = cluster
                        .call(peer.raft_id, RequestPurpose::Chunk, request)
                        .await;
                    cluster.record_response(&peer, response.as_ref().err());
                }
            });
        }
        health == PeerHealth::Responsive
    }

    /// Marks a peer as slow, so that it is skipped for a while, because a source that was asked later answered first.
    pub fn record_slow(&self, peer: &Peer) {
        // A peer that is already marked as unresponsive need not be reported as slow too.
        if !self.unresponsive.0.lock().contains_key(&peer.raft_id)
            && self.slow_peers.mark_slow(peer.raft_id)
        {
            tracing::warn!(
                peer.name = peer.name,
                "a peer is slow; other nodes temporarily take over its share of store reads"
            );
        }
    }

    /// Records whether a peer answered a request for image data. If not, it is skipped until it answers a probe.
    pub fn record_response(&self, peer: &Peer, error: Option<&io::Error>) {
        // The request was never sent because the concurrency limit was reached, so it says nothing about the peer.
        if error.is_some_and(|error| error.kind() == io::ErrorKind::ResourceBusy) {
            return;
        }
        if self
            .unresponsive
            .set_responsive(peer.raft_id, error.is_none())
        {
            match error {
                Some(error) => tracing::warn!(
                    peer.name = peer.name,
                    %error,
                    "a peer is not responding; other nodes take over its share of store reads"
                ),
                None => tracing::info!(peer.name = peer.name, "a peer is responding again"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use glimpse_protocol::rendezvous::node_score;

    use super::*;

    fn owner(key: u64, nodes: &[u64]) -> u64 {
        let draw = |node: &&u64| node_score(&key.to_le_bytes(), **node);
        *nodes.iter().max_by_key(draw).unwrap()
    }

    #[test]
    fn new_node_takes_only_its_key_share() {
        let nodes = [3, 7, 1 << 40, 12, u64::MAX];
        let mut shares = HashMap::new();
        // Spread the keys over the whole range, like real hashes.
        let keys = (0..10_000_u64).map(|number| number.wrapping_mul(0xd134_2543_de82_ef95));
        for key in keys {
            let (before, after) = (owner(key, &nodes[..4]), owner(key, &nodes));
            assert!(after == before || after == u64::MAX);
            *shares.entry(after).or_insert(0) += 1;
        }
        assert_eq!(shares.len(), 5);
        for (node, share) in shares {
            assert!((1_800..2_200).contains(&share), "{node}: {share}");
        }
    }

    #[test]
    fn slow_peer_is_recorded_once() {
        let slow = SlowPeers::default();
        assert!(!slow.contains(1) && slow.mark_slow(1) && slow.contains(1));
        assert!(!slow.mark_slow(1) && !slow.contains(2));
    }

    #[test]
    fn unresponsive_peer_gets_one_probe_per_interval() {
        let unresponsive = UnresponsivePeers::default();
        let interval = Duration::from_secs(600);
        assert_eq!(
            unresponsive.check_health_and_claim_probe(1, interval),
            PeerHealth::Responsive
        );
        assert!(unresponsive.set_responsive(1, false) && !unresponsive.set_responsive(1, false));
        assert_eq!(
            unresponsive.check_health_and_claim_probe(1, interval),
            PeerHealth::Unresponsive
        );
        assert_eq!(
            unresponsive.check_health_and_claim_probe(2, interval),
            PeerHealth::Responsive
        );
        assert_eq!(
            unresponsive.check_health_and_claim_probe(1, Duration::ZERO),
            PeerHealth::ProbeDue
        );
        assert_eq!(
            unresponsive.check_health_and_claim_probe(1, interval),
            PeerHealth::Unresponsive
        );
        assert!(unresponsive.set_responsive(1, true) && !unresponsive.set_responsive(1, true));
        assert_eq!(
            unresponsive.check_health_and_claim_probe(1, interval),
            PeerHealth::Responsive
        );
    }
}
