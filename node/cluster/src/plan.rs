//! Decides the leader's next step towards making the Raft group match the membership in the registry. It makes one
//! change at a time and looks only at the current state, so a restarted or newly elected leader continues where the
//! last one stopped.

use std::time::Duration;

use glimpse_registry::cluster::Cluster;
use glimpse_replication::{MemberChange, Peer, Status};

/// Maximum number of voters. More voters slow down every write and add little safety.
const MAX_VOTERS: usize = 5;
/// A learner has caught up when it is at most this many entries behind.
const MAX_CAUGHT_UP_LAG: u64 = 1000;

/// The leader's next step in changing the membership.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum MembershipStep {
    /// The group is correct, or the next change has to wait.
    Nothing,
    /// Propose this membership change.
    Change(MemberChange),
    /// Transfer leadership, because this node is being removed and cannot leave while it is the leader.
    TransferLeadership,
}

/// Decides the next step. `own` is the leader's Raft id and `status` its Raft status. A peer that has been silent for
/// longer than `timeout` counts as down.
pub(crate) fn next_membership_step(
    own: u64,
    cluster: &Cluster,
    status: &Status,
    timeout: Duration,
) -> MembershipStep {
    if !status.leads || status.changing {
        return MembershipStep::Nothing;
    }

    let alive = |peer: &&Peer| peer.silent.is_some_and(|silent| silent <= timeout);
    let voters: Vec<&Peer> = status.members.iter().filter(|peer| peer.votes).collect();
    let removed = |peer: &&Peer| {
        let mut nodes = cluster.nodes.iter();
        nodes.any(|node| node.raft_id == peer.raft_id && node.removed)
    };
    let staying = voters.iter().filter(|peer| !removed(peer)).count();

    // Remove a voter only if another voter remains. Otherwise a learner must be promoted first.
    let leaves = status.members.iter().find(removed);
    if let Some(peer) = leaves.filter(|peer| !peer.votes || staying > 0) {
        if peer.raft_id == own {
            return MembershipStep::TransferLeadership;
        }
        // The remaining voters must form a quorum on their own. Count only those heard very recently, because a node
        // last heard seconds ago may be down.
        let stay = voters.iter().filter(|one| one.raft_id != peer.raft_id);
        let is_recent = |one: &&&Peer| one.silent.is_some_and(|silent| silent <= timeout / 5);
        let (all, heard) = (stay.clone().count(), stay.filter(is_recent).count());
        if !peer.votes || heard > all / 2 {
            return MembershipStep::Change(MemberChange {
                removed: vec![peer.raft_id],
                ..MemberChange::default()
            });
        }
    }

    let is_member = |id: u64| status.members.iter().any(|peer| peer.raft_id == id);
    let learners = cluster.live().map(|node| node.raft_id);
    let learners: Vec<u64> = learners.filter(|id| !is_member(*id)).collect();
    if !learners.is_empty() {
        return MembershipStep::Change(MemberChange {
            learners,
            ..MemberChange::default()
        });
    }

    let ready = status.members.iter().filter(|peer| {
        // A learner with an empty log has not caught up, even if the leader's log is short.
        let near = peer.matched > 0 && peer.matched + MAX_CAUGHT_UP_LAG >= status.committed;
        !peer.votes && alive(peer) && !removed(peer) && near
    });
    let ready: Vec<u64> = ready.map(|peer| peer.raft_id).collect();
    // An even number of voters tolerates no more failures than one voter fewer, so from an odd number, promote two at
    // once.
    let more = 1 + staying % 2;
    match ready.get(..more) {
        Some(next) if staying + more <= MAX_VOTERS => MembershipStep::Change(MemberChange {
            voters: next.to_vec(),
            ..MemberChange::default()
        }),
        _ => MembershipStep::Nothing,
    }
}

#[cfg(test)]
mod tests {
    use glimpse_registry::cluster::Node;

    use super::*;

    const PEER_TIMEOUT: Duration = Duration::from_secs(1);

    fn node(raft_id: u64, removed: bool) -> Node {
        Node {
            raft_id,
            name: format!("node-{raft_id}"),
            address: String::new(),
            disk: String::new(),
            version: String::new(),
            removed,
            features: 0,
        }
    }

    fn peer(raft_id: u64, votes: bool, matched: u64, silent: u64) -> Peer {
        Peer {
            raft_id,
            votes,
            matched,
            silent: Some(Duration::from_secs(silent)),
        }
    }

    fn decide(nodes: &[Node], members: Vec<Peer>) -> MembershipStep {
        let cluster = Cluster {
            nodes: nodes.to_vec(),
            duties: Vec::new(),
            features: 0,
        };
        let status = Status {
            leads: true,
            committed: 5000,
            members: members.into(),
            ..Status::default()
        };
        next_membership_step(1, &cluster, &status, PEER_TIMEOUT)
    }

    fn live_nodes(ids: std::ops::RangeInclusive<u64>) -> Vec<Node> {
        ids.map(|id| node(id, false)).collect()
    }

    fn voters(ids: &[u64]) -> MembershipStep {
        MembershipStep::Change(MemberChange {
            voters: ids.to_vec(),
            ..MemberChange::default()
        })
    }

    #[test]
    fn learners_are_promoted_in_pairs() {
        let one = peer(1, true, 5000, 0);
        let joins = decide(&live_nodes(1..=2), vec![one.clone()]);
        let learners = MemberChange {
            learners: vec![2],
            ..MemberChange::default()
        };
        assert_eq!(joins, MembershipStep::Change(learners));
        let second = peer(2, false, 4500, 0);
        assert_eq!(
            decide(&live_nodes(1..=2), vec![one.clone(), second.clone()]),
            MembershipStep::Nothing
        );
        for (third, expected) in [
            (peer(3, false, 3000, 0), MembershipStep::Nothing),
            (peer(3, false, 5000, 9), MembershipStep::Nothing),
            (peer(3, false, 5000, 0), voters(&[2, 3])),
        ] {
            let members = vec![one.clone(), second.clone(), third];
            assert_eq!(decide(&live_nodes(1..=3), members), expected);
        }
    }

    #[test]
    fn learner_with_empty_log_is_not_promoted() {
        let cluster = Cluster {
            nodes: live_nodes(1..=3),
            duties: Vec::new(),
            features: 0,
        };
        for (matched, votes) in [(0, false), (1, true)] {
            let members = [
                peer(1, true, 17, 0),
                peer(2, false, 17, 0),
                peer(3, false, matched, 0),
            ];
            let status = Status {
                leads: true,
                committed: 17,
                members: members.into(),
                ..Status::default()
            };
            let next = next_membership_step(1, &cluster, &status, PEER_TIMEOUT);
            assert_eq!(next == voters(&[2, 3]), votes, "{matched}: {next:?}");
        }
    }

    #[test]
    fn voters_are_limited_to_five() {
        for (votes, learns, expected) in [
            (3, 2, voters(&[4, 5])),
            (4, 2, voters(&[5])),
            (5, 3, MembershipStep::Nothing),
        ] {
            let members = (1..=votes + learns).map(|id| peer(id, id <= votes, 5000, 0));
            assert_eq!(
                decide(&live_nodes(1..=votes + learns), members.collect()),
                expected
            );
        }
    }

    #[test]
    fn voter_removal_waits_for_remaining_quorum() {
        let goes = MembershipStep::Change(MemberChange {
            removed: vec![3],
            ..MemberChange::default()
        });
        for (second, expected) in [(0, goes), (9, MembershipStep::Nothing)] {
            let members = vec![
                peer(1, true, 5000, 0),
                peer(2, true, 5000, second),
                peer(3, true, 1, 9),
            ];
            let nodes = [node(1, false), node(2, false), node(3, true)];
            assert_eq!(decide(&nodes, members), expected);
        }
        let members = vec![peer(1, true, 5000, 0), peer(2, true, 5000, 0)];
        assert_eq!(
            decide(&[node(1, true), node(2, false)], members),
            MembershipStep::TransferLeadership
        );
        // Another node must become a voter before the only voter can leave.
        let members = vec![peer(1, true, 5000, 0), peer(2, false, 5000, 0)];
        assert_eq!(
            decide(&[node(1, true), node(2, false)], members),
            voters(&[2])
        );
        // A founding node that is not in the registry yet stays in the group.
        assert_eq!(
            decide(&[], vec![peer(1, true, 1, 0), peer(2, true, 1, 0)]),
            MembershipStep::Nothing
        );
    }
}
