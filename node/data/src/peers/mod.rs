//! Cluster-wide single flight: one node reads a chunk on behalf of all nodes, so that the store is read only once.
//!
//! Rendezvous hashing ranks the nodes as owners of each chunk ([`Cluster::owners`](glimpse_cluster::Cluster::owners)).
//! A chunk's owner refers each node that wants it to those that asked earlier, as `glimpse_sharing` describes. `fetch`
//! makes the requests, and `chunk_server` answers them. Data from peers is verified like any other.

pub mod chunk_client;
pub(crate) mod chunk_request;
pub(crate) mod chunk_server;
pub(crate) mod fetch;
mod filter_exchange;
mod inventories;
pub mod reports;
pub(crate) mod requests;

use std::{collections::HashMap, time::Duration};

use glimpse_cache::ChunkName;
use glimpse_sharing::{relay::Relays, tracker::Tracker};
use parking_lot::Mutex;

use self::inventories::PeerInventories;

/// How long an owner remembers the callers of a chunk at least, and for how many chunks.
const REFERRAL_PERIOD: Duration = Duration::from_secs(600);
const MAX_REFERRED_CHUNKS: usize = 4096;

/// The state of a node's exchange of chunks with its peers.
#[derive(Default)]
pub(crate) struct Sharing {
    /// The chunks that this node is fetching.
    relays: Relays<ChunkName>,
    /// How many requests of peers wait for this node's fill of each chunk.
    awaited: Mutex<HashMap<ChunkName, usize>>,
    /// The callers of the chunks that this node owns.
    tracker: Mutex<Tracker>,
    /// Which chunks the peers have in their caches.
    pub(crate) inventories: PeerInventories,
}

impl Sharing {
    /// Returns true if this node is fetching the chunk by a route that may lead through a peer.
    pub(crate) fn may_be_waiting_for_peer(&self, chunk: ChunkName) -> bool {
        self.relays.follow(&chunk, None).is_some()
    }

    /// Records that a peer waits for this node's fill of the chunk, until the result is dropped.
    pub(crate) fn record_waiting_peer(&self, chunk: ChunkName) -> WaitingPeer<'_> {
        *self.awaited.lock().entry(chunk).or_default() += 1;
        WaitingPeer {
            sharing: self,
            chunk,
        }
    }

    /// Returns true if a peer waits for this node's fill of the chunk.
    pub(crate) fn has_waiting_peer(&self, chunk: ChunkName) -> bool {
        self.awaited.lock().contains_key(&chunk)
    }

    /// Records that `node` wants a chunk, and returns the Raft ids of the nodes from which it can get it, best first.
    fn refer(&self, chunk: ChunkName, node: u64) -> Vec<u64> {
        let mut tracker = self.tracker.lock();
        tracker.expire(REFERRAL_PERIOD, MAX_REFERRED_CHUNKS);
        tracker.forget_callers_if_repeated(chunk.0, node);
        tracker.refer(chunk.0, node, true, |_| true)
    }
}

/// A peer's request that waits for this node's fill of a chunk.
pub(crate) struct WaitingPeer<'a> {
    sharing: &'a Sharing,
    chunk: ChunkName,
}

impl Drop for WaitingPeer<'_> {
    fn drop(&mut self) {
        let mut awaited = self.sharing.awaited.lock();
        if let Some(count) = awaited.remove(&self.chunk)
            && count > 1
        {
            awaited.insert(self.chunk, count - 1);
        }
    }
}
