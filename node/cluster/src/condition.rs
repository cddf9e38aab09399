//! What the members tell each other about themselves, and the decision to leave the load balancer.
//!
//! A peer is better than a member if it has strictly fewer severe faults, or strictly fewer faults altogether. That
//! order has no cycles, so the best members always stay. A member leaves only if at least half of the serving members
//! are better, because a single one may be idle or new, and not be in the load balancer at all.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use glimpse_http::faults::{Fault, FaultKind, Faults};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::{
    Cluster, Peer,
    copy_targets::Transfers,
    link_quality::{self, LinkDelays},
    probes::Probe,
};

/// What a member says about itself in the answer to a probe.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Condition {
    pub(crate) faults: Vec<Fault>,
    /// Whether the member passes its health check if its faults are ignored.
    can_serve: bool,
    /// Whether the member has left the load balancer because of its faults.
    pub(crate) has_left: bool,
    /// Whether the member cannot append to its log, so that it does not count for a quorum.
    pub(crate) is_log_blocked: bool,
    link_delays: LinkDelays,
    /// The copies of uploads that the member is sending to each peer.
    pub(crate) copies: Transfers,
}

impl Condition {
    /// Returns true if a member with the faults `all` should leave its clients to this one because of `fault`.
    fn is_better_than(&self, all: &[Fault], fault: &Fault) -> bool {
        let is_acceptable = |own: &Fault| {
            !own.kind.affects_clients() || contains(all, own) || is_severe(fault) && !is_severe(own)
        };
        self.can_serve
            && fault.kind.affects_clients()
            && !contains(&self.faults, fault)
            && self.faults.iter().all(is_acceptable)
    }

    fn is_faultless(&self) -> bool {
        self.can_serve && !self.faults.iter().any(|fault| fault.kind.affects_clients())
    }
}

/// Given whether each serving peer is better, returns true if those are at least half of them and this node together.
fn are_enough_better(peers: impl Iterator<Item = bool>) -> bool {
    let (better, others): (Vec<bool>, Vec<bool>) = peers.partition(|is_better| *is_better);
    better.len() > others.len()
}

/// Returns true for a fault that can fail reads too.
fn is_severe(fault: &Fault) -> bool {
    matches!(fault.kind, FaultKind::Login | FaultKind::Store)
}

fn contains(faults: &[Fault], fault: &Fault) -> bool {
    faults
        .iter()
        .any(|other| other.kind == fault.kind && other.subject == fault.subject)
}

/// Returns true if one of the faults slows down everything that a member does.
fn slows_member(faults: &[Fault]) -> bool {
    faults
        .iter()
        .any(|fault| matches!(fault.kind, FaultKind::Cpu | FaultKind::Network))
}

/// What this node knows about itself.
#[derive(Default)]
pub(crate) struct OwnCondition {
    faults: Faults,
    can_serve: AtomicBool,
    pub(crate) link_delays: Mutex<LinkDelays>,
}

impl Cluster {
    /// Returns this node's faults.
    pub fn faults(&self) -> &Faults {
        &self.own_condition.faults
    }

    /// Returns the faults of a member. A peer has none if it is unreachable.
    pub fn faults_of(&self, raft_id: u64) -> Vec<Fault> {
        if raft_id == self.members.own_id {
            return self.faults().list();
        }
        let condition = self.condition_of(raft_id);
        condition.map_or_else(Vec::new, |condition| condition.faults.clone())
    }

    /// Returns the faults of the peers that have any, by name.
    pub fn peer_faults(&self) -> BTreeMap<String, Vec<Fault>> {
        let peers = self.others(None).into_iter();
        let all = peers.map(|peer| (peer.name, self.faults_of(peer.raft_id)));
        all.filter(|(_, faults)| !faults.is_empty()).collect()
    }

    /// Tells the peers whether this node passes its health check if its faults are ignored.
    pub fn set_can_serve(&self, can_serve: bool) {
        self.own_condition
            .can_serve
            .store(can_serve, Ordering::Relaxed);
    }

    /// Returns the faults for which this node should leave its clients to a peer.
    pub fn disabling_faults(&self) -> Vec<Fault> {
        let own = self.faults().list();
        if own.is_empty() {
            return own;
        }
        let peers = self.others(None).into_iter();
        let probes = Vec::from_iter(peers.filter_map(|peer| self.probes.last(peer.raft_id)));
        let mut disabling = own.clone();
        disabling.retain(|fault| {
            are_enough_better(
                probes
                    .iter()
                    .filter_map(|probe| self.is_peer_better(probe, &own, fault)),
            )
        });
        disabling
    }

    /// Returns whether a peer is better than this node because of `fault`, one of `own`. Returns `None` if the peer
    /// does not serve, or cannot be compared.
    fn is_peer_better(&self, probe: &Probe, own: &[Fault], fault: &Fault) -> Option<bool> {
        let condition = probe.condition.as_ref()?;
        // Only an answer that is newer than a fault shows that the peer does not have it too.
        let is_newer = contains(&self.faults().older_than(probe.sent_at.elapsed()), fault);
        let is_better = is_newer && condition.is_better_than(own, fault);
        condition.can_serve.then_some(is_better)
    }

    /// Returns true if any peer is reachable.
    pub fn can_compare_faults(&self) -> bool {
        self.others(None)
            .iter()
            .any(|peer| self.condition_of(peer.raft_id).is_some())
    }

    /// Returns true if any peer passes its health check if its faults are ignored, and is not stopping.
    pub fn has_serving_peer(&self) -> bool {
        self.others(None).iter().any(|peer| {
            self.condition_of(peer.raft_id)
                .is_some_and(|condition| condition.can_serve)
        })
    }

    /// Returns true if a peer has the same fault.
    pub fn is_shared_fault(&self, fault: &Fault) -> bool {
        self.peer_faults()
            .values()
            .any(|faults| contains(faults, fault))
    }

    /// Returns true if a peer has left the load balancer because of its faults.
    pub fn has_left_service(&self, peer: &Peer) -> bool {
        self.condition_of(peer.raft_id)
            .is_some_and(|condition| condition.has_left)
    }

    /// Returns true if a member, which may be this node, is reachable and passes its health check.
    pub fn is_in_service(&self, raft_id: u64) -> bool {
        if raft_id == self.members.own_id {
            return self.own_condition.can_serve.load(Ordering::Relaxed)
                && self.disabling_faults().is_empty();
        }
        self.condition_of(raft_id)
            .is_some_and(|condition| condition.can_serve && !condition.has_left)
    }

    /// Returns true if a peer is reachable, and says that it can append to its log.
    pub fn can_append_to_log(&self, raft_id: u64) -> bool {
        self.condition_of(raft_id)
            .is_some_and(|condition| !condition.is_log_blocked)
    }

    /// Returns whether a peer says that its log and its directory of `store` make progress, or `None` if it says
    /// nothing.
    pub fn makes_progress(&self, peer: &Peer, store: &str) -> Option<bool> {
        let condition = self.condition_of(peer.raft_id)?;
        let is_hung = condition
            .faults
            .iter()
            .any(|fault| fault.prevents_reads_of(store));
        Some(!is_hung && !condition.is_log_blocked)
    }

    /// Returns true if a member lacks CPU time or has a poor link.
    pub fn is_member_slow(&self, raft_id: u64) -> bool {
        slows_member(&self.faults_of(raft_id))
    }

    /// Returns true if a peer can serve and has no fault that affects clients.
    pub fn is_peer_faultless(&self, raft_id: u64) -> bool {
        self.condition_of(raft_id)
            .is_some_and(|condition| condition.is_faultless())
    }

    /// Returns true if the links to all peers are poor, while half of the peers have much better links.
    pub fn has_poor_link(&self) -> bool {
        let own_id = self.members.own_id;
        let mut links = BTreeMap::from([(own_id, self.own_condition.link_delays.lock().clone())]);
        for peer in self.others(None) {
            if let Some(condition) = self.condition_of(peer.raft_id) {
                links.insert(peer.raft_id, condition.link_delays.clone());
            }
        }
        let was_poor = self
            .faults()
            .list()
            .iter()
            .any(|fault| fault.kind == FaultKind::Network);
        link_quality::has_poor_link(own_id, &links, was_poor)
    }

    /// Returns what a peer last said about itself, unless it is unreachable.
    pub(crate) fn condition_of(&self, raft_id: u64) -> Option<Arc<Condition>> {
        self.probes.last(raft_id)?.condition
    }

    /// Returns what this node tells its peers.
    pub(crate) fn condition(&self) -> Condition {
        let impairment = self
            .registry
            .get()
            .and_then(|registry| registry.impairment());
        let link_delays = self.own_condition.link_delays.lock().clone();
        Condition {
            faults: self.faults().list(),
            can_serve: self.own_condition.can_serve.load(Ordering::Relaxed),
            has_left: !self.disabling_faults().is_empty(),
            is_log_blocked: impairment.is_some_and(|impairment| !impairment.can_commit()),
            link_delays,
            copies: self.running_copies(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns which members stay. Each has a bit mask of the faults login, store, store_writes and cpu.
    fn staying(masks: [u32; 3]) -> [bool; 3] {
        let kinds = [
            FaultKind::Login,
            FaultKind::Store,
            FaultKind::StoreWrites,
            FaultKind::Cpu,
        ];
        let members = masks.map(|mask| {
            let faults = Faults::default();
            for (bit, kind) in kinds.into_iter().enumerate() {
                faults.set(kind, "", (mask & (1 << bit) != 0).then(String::new));
            }
            Condition {
                faults: faults.list(),
                can_serve: true,
                ..Condition::default()
            }
        });
        members.each_ref().map(|member| {
            let own = &member.faults;
            !own.iter().any(|fault| {
                let peers = members.iter().filter(|peer| !std::ptr::eq(*peer, member));
                are_enough_better(peers.map(|peer| peer.is_better_than(own, fault)))
            })
        })
    }

    #[test]
    fn best_members_always_stay() {
        assert_eq!(staying([0, 0, 8]), [true, true, false]);
        assert_eq!(staying([0, 1, 1]), [true; 3]);
        assert_eq!(staying([1, 4, 4]), [false, true, true]);
        assert_eq!(staying([1, 1, 5]), [true, true, false]);
        for all in 0..16 * 16 * 16 {
            assert!(
                staying([all % 16, all / 16 % 16, all / 256]).contains(&true),
                "{all:x}"
            );
        }
    }

    #[test]
    fn condition_of_later_version_is_understood() {
        let text = r#"{"can_serve": true, "new": 1, "faults": [{"kind": "new", "subject": "", "cause": "why"}]}"#;
        let condition: Condition = serde_json::from_str(text).unwrap();
        assert_eq!(condition.faults[0].kind, FaultKind::Other);
        assert!(condition.is_faultless());
    }
}
