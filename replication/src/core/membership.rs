//! Tracks which members of the group vote and are reachable, transfers leadership, and starts an early election when
//! the leader's process has exited.

use super::Core;
use crate::{Peer, StateMachine};

impl<M: StateMachine> Core<M> {
    /// Returns true if there is no other member, not even a learner.
    pub(crate) fn is_sole_member(&self) -> bool {
        let mut members = self.raw.raft.prs().iter();
        members.all(|(id, _)| *id == self.config.raft_id)
    }

    pub(super) fn is_sole_voter(&self) -> bool {
        let voters = self.raw.raft.prs().conf().voters();
        voters.ids().iter().eq([self.config.raft_id])
    }

    /// Transfers leadership to `to`, or if that is `None`, to the reachable voter with the longest log. Only the leader
    /// can do this, except that a member may request leadership for itself.
    pub fn hand_over(&mut self, to: Option<u64>) {
        let own = self.config.raft_id;
        let next = to.or_else(|| {
            let others = self.raw.raft.prs().iter().filter(|(id, _)| **id != own);
            let eligible =
                others.filter(|(id, _)| self.is_voter(**id) && self.has_heard_from(**id, 1));
            eligible
                .max_by_key(|(_, progress)| progress.matched)
                .map(|(id, _)| *id)
        });
        if let Some(next) = next.filter(|next| self.is_leader() || *next == own) {
            self.raw.transfer_leader(next);
        }
    }

    /// Reports that a peer's process has exited. If it was the leader, the remaining voters start an election without
    /// waiting for the timeout. They campaign in order of Raft ID to avoid a split vote.
    pub fn report_peer_exit(&mut self, peer: u64) {
        let own = self.config.raft_id;
        if peer == own || peer == 0 || self.leader() != peer || !self.is_voter(own) {
            return;
        }
        self.exited_leader = Some((peer, self.raw.raft.term, self.now));
        let voters = self.raw.raft.prs().conf().voters().ids();
        let mut others: Vec<u64> = voters.iter().filter(|id| *id != peer).collect();
        others.sort_unstable();
        let rank = others.iter().position(|id| *id == own).unwrap_or(0);
        self.timeouts.campaign_soon(&mut self.raw.raft, rank);
    }

    fn is_voter(&self, raft_id: u64) -> bool {
        self.raw.raft.prs().conf().voters().contains(raft_id)
    }

    /// Returns true if a message from the peer arrived within the last `elections` election timeouts.
    pub(super) fn has_heard_from(&self, raft_id: u64, elections: u64) -> bool {
        let timeout_ticks = elections * self.config.election_ticks as u64;
        let heard = self.last_heard.get(&raft_id);
        heard.is_some_and(|heard| self.now.saturating_sub(*heard) <= timeout_ticks)
    }

    pub(crate) fn refresh_members(&mut self) {
        let joint = self.raw.raft.prs().conf().to_conf_state();
        let (voters, before) = (joint.get_voters(), joint.get_voters_outgoing());
        // During a joint change the old voters must form a quorum too, so count a member as a voter only if it is in
        // both sets.
        let votes = |id| voters.contains(id) && (before.is_empty() || before.contains(id));
        let members = self.raw.raft.prs().iter().map(|(id, progress)| {
            let own = *id == self.config.raft_id;
            let heard = self.last_heard.get(id).copied();
            let heard = if own { Some(self.now) } else { heard };
            let ticks = heard.map(|heard| self.now.saturating_sub(heard));
            Peer {
                raft_id: *id,
                votes: votes(id),
                matched: if own {
                    self.raw.store().state().last_position().index
                } else {
                    progress.matched
                },
                silent: ticks.map(|ticks| {
                    let ticks = u32::try_from(ticks).unwrap_or(u32::MAX);
                    self.config.tick.saturating_mul(ticks)
                }),
            }
        });
        let mut members: Vec<Peer> = members.collect();
        members.sort_unstable_by_key(|member| member.raft_id);
        if *self.members != *members {
            self.members = members.into();
        }
        self.is_changing_members = self.raw.raft.has_pending_conf() || !before.is_empty();
        self.publish_applied_index();
    }
}
