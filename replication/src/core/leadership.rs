//! Moves the leadership from an impaired member to a healthier one. A leader that hangs or stops needs nothing here:
//! it sends no heartbeats, so the others elect a new one.
//!
//! A follower reports its speed in the `reject_hint` field of heartbeat responses, which Raft and earlier releases
//! ignore in these messages.

use std::collections::BTreeSet;

use raft::eraftpb::{Message, MessageType};

use super::{Core, disk_space::Space};
use crate::{Impairment, StateMachine, impairment::Speed};

/// The election timeouts between two attempts to hand over. A failed attempt holds up writes for one of them.
const RETRY_ELECTIONS: u64 = 5;

/// What a member knows about its own speed and that of the others.
#[derive(Default)]
pub(super) struct SpeedWatch {
    own: Speed,
    /// The peers that last reported that they are not fast.
    busy_peers: BTreeSet<u64>,
    /// The tick before which this member does not try to hand over again.
    retry_tick: u64,
}

/// Orders members by how well they can lead, best first.
fn rank(space: Space, is_slow: bool) -> (bool, bool, bool) {
    (space == Space::Full, is_slow, space == Space::Low)
}

impl<M: StateMachine> Core<M> {
    /// Returns the impairment that the core itself can know of.
    pub(crate) fn impairment(&self) -> Option<Impairment> {
        match (self.disk.own, self.speed.own) {
            (Space::Full, _) => Some(Impairment::Full),
            (Space::Low, _) => Some(Impairment::NearlyFull),
            (_, Speed::Slow) => Some(Impairment::Slow),
            (Space::Enough, _) => None,
        }
    }

    pub(crate) fn set_speed(&mut self, speed: Speed) {
        self.speed.own = speed;
    }

    pub(crate) fn add_speed_to_message(&self, message: &mut Message) {
        if message.get_msg_type() == MessageType::MsgHeartbeatResponse {
            message.reject_hint = u64::from(self.speed.own != Speed::Fast);
        }
    }

    pub(super) fn record_peer_speed(&mut self, message: &Message) {
        if message.get_msg_type() != MessageType::MsgHeartbeatResponse {
            return;
        }
        if message.reject_hint == 0 {
            self.speed.busy_peers.remove(&message.from);
        } else {
            self.speed.busy_peers.insert(message.from);
        }
    }

    /// On an impaired leader, transfers the leadership to an up-to-date voter that is in a better state.
    pub(super) fn hand_over_if_impaired(&mut self) {
        let Some(cause) = self.impairment() else {
            return;
        };
        if !self.is_leader() || self.now < self.speed.retry_tick {
            return;
        }

        let committed = self.raw.raft.raft_log.committed;
        let candidates = self.members.iter().filter(|peer| {
            peer.votes && peer.matched >= committed && self.has_heard_from(peer.raft_id, 1)
        });
        let ranked = candidates.map(|peer| {
            let is_busy = self.speed.busy_peers.contains(&peer.raft_id);
            (rank(self.space_of(peer.raft_id), is_busy), peer.raft_id)
        });
        if let Some((best, next)) = ranked.min()
            && best < rank(self.disk.own, self.speed.own == Speed::Slow)
        {
            tracing::warn!(peer.id = next, %cause, "handing over the leadership");
            self.speed.retry_tick = self.now + RETRY_ELECTIONS * self.config.election_ticks as u64;
            self.hand_over(Some(next));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Cluster, Durable, ListMachine, config};

    /// Lets the cluster settle, and returns its leader.
    fn settle(cluster: &mut Cluster<ListMachine>) -> u64 {
        for _ in 0..200 {
            cluster.step();
        }
        cluster.leader().unwrap()
    }

    /// Starts three members. Returns their IDs, the leader's first.
    fn start() -> (Cluster<ListMachine>, [u64; 3]) {
        let open = |_| ListMachine::open(&Durable::default());
        let mut cluster = Cluster::new(1, 3, config, open).unwrap();
        let leader = settle(&mut cluster);
        (cluster, [leader, leader % 3 + 1, (leader + 1) % 3 + 1])
    }

    fn fill_disk(cluster: &Cluster<ListMachine>, id: u64) {
        let disk = &cluster.members[&id].disk;
        disk.set_capacity(Some(disk.used()));
    }

    #[test]
    fn slow_leader_hands_over_only_to_a_fast_member() {
        let (mut cluster, [leader, second, third]) = start();
        cluster.core(second).unwrap().set_speed(Speed::Slow);
        cluster.core(third).unwrap().set_speed(Speed::Medium);
        settle(&mut cluster);
        cluster.core(leader).unwrap().set_speed(Speed::Slow);
        assert_eq!(settle(&mut cluster), leader);

        cluster.core(third).unwrap().set_speed(Speed::Fast);
        assert_eq!(settle(&mut cluster), third);
    }

    #[test]
    fn full_leader_hands_over_once_another_member_has_space() {
        let (mut cluster, [leader, second, third]) = start();
        for id in [second, third, leader] {
            fill_disk(&cluster, id);
            assert_eq!(settle(&mut cluster), leader);
            assert_eq!(cluster.core(leader).unwrap().status().tight, id != second);
        }

        cluster.members[&third].disk.set_capacity(None);
        assert_eq!(settle(&mut cluster), third);
        assert_eq!(cluster.core(third).unwrap().impairment(), None);
    }

    #[test]
    fn full_follower_stops_writes_only_while_the_quorum_needs_it() {
        let (mut cluster, [leader, second, third]) = start();
        fill_disk(&cluster, second);
        cluster.isolate(third);
        settle(&mut cluster);
        assert!(cluster.core(leader).unwrap().status().tight);

        cluster.heal();
        settle(&mut cluster);
        assert!(!cluster.core(third).unwrap().status().tight);
    }
}
