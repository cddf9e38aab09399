//! Tells which members have the most to send, so that the others can serve the cluster's own reads.
//!
//! A member's backlog is the number of bytes that its running downloads have yet to send. It is in every request and
//! response between members, including the probes. If the work always goes to the smallest backlog, all links stay busy
//! until the last download ends.

use std::{
    collections::HashMap,
    sync::atomic::{AtomicU64, Ordering},
};

use http::{HeaderMap, HeaderName};
use parking_lot::Mutex;

use crate::{Cluster, Peer, RequestPurpose};

/// Header with the sender's backlog.
const BACKLOG_HEADER: HeaderName = HeaderName::from_static("node-backlog");

/// The peer with the smallest backlog gets up to this many times the concurrent reads of another. The preference is
/// limited, because slow clients cause a backlog on an idle link.
const PREFERENCE: usize = 4;

/// The backlog of this node, and the last known one of each peer.
#[derive(Default)]
pub(crate) struct Backlogs {
    own: AtomicU64,
    peers: Mutex<HashMap<u64, u64>>,
}

impl Backlogs {
    /// Adds this node's backlog to a request or response.
    pub(crate) fn write_header(&self, headers: &mut HeaderMap) {
        headers.insert(BACKLOG_HEADER, self.own.load(Ordering::Relaxed).into());
    }

    /// Records a peer's backlog, and removes the header so that it is not passed on to a client.
    pub(crate) fn take_header(&self, peer: u64, headers: &mut HeaderMap) {
        let bytes = glimpse_http::fields::integer(headers, &BACKLOG_HEADER);
        headers.remove(BACKLOG_HEADER);
        self.peers.lock().insert(peer, bytes.unwrap_or(0));
    }

    /// Forgets a former member.
    pub(crate) fn forget(&self, peer: u64) {
        self.peers.lock().remove(&peer);
    }
}

impl Cluster {
    /// Records that a download, which had `before` bytes left to send, now has `after`.
    pub fn update_backlog(&self, before: u64, after: u64) {
        // The addition wraps around too.
        let change = after.wrapping_sub(before);
        self.backlogs.own.fetch_add(change, Ordering::Relaxed);
    }

    /// Returns the bytes that a member's downloads have yet to send, or 0 if that is unknown.
    pub fn backlog_of(&self, raft_id: u64) -> u64 {
        if raft_id == self.members.own_id {
            return self.backlogs.own.load(Ordering::Relaxed);
        }
        let peers = self.backlogs.peers.lock();
        peers.get(&raft_id).copied().unwrap_or(0)
    }

    /// Returns the reachable peer, among those with these names, that should get the next read of an object.
    pub fn choose_holder(&self, names: &[&str]) -> Option<Peer> {
        let mut peers = self.others(names.first().copied());
        peers.retain(|peer| names.contains(&peer.name.as_str()) && !self.has_failed_probe(peer));
        let loads = Vec::from_iter(peers.iter().map(|peer| {
            let reads = self.pools.running(peer.raft_id, RequestPurpose::Data);
            (self.backlog_of(peer.raft_id), reads)
        }));
        peers.into_iter().nth(least_loaded(&loads)?)
    }
}

/// Returns the index of the best peer, given the backlog of each and this node's running reads from it.
fn least_loaded(loads: &[(u64, usize)]) -> Option<usize> {
    let smallest = loads.iter().map(|(backlog, _)| *backlog).min()?;
    (0..loads.len()).min_by_key(|index| {
        let (backlog, reads) = loads[*index];
        (reads + 1) * if backlog == smallest { 1 } else { PREFERENCE }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn smaller_backlog_gets_most_but_not_all_reads() {
        for (backlogs, expected) in [([0, 0], [5, 5]), ([900, 7], [2, 8])] {
            let mut loads = backlogs.map(|backlog| (backlog, 0));
            for _ in 0..10 {
                let chosen = least_loaded(&loads).unwrap();
                loads[chosen].1 += 1;
            }
            assert_eq!(loads.map(|(_, reads)| reads), expected);
        }
    }
}
