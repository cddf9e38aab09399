//! Raft's safety invariants, one per file. They are checked after every turn of every node.

mod election_safety;
mod leader_append_only;
mod leader_completeness;
mod log_matching;
mod one_vote;
mod pre_vote;
mod state_machine_safety;

use std::collections::BTreeMap;

use bytes::Bytes;
use raft::{
    StateRole,
    eraftpb::{Entry, EntryType},
};

use self::{
    election_safety::ElectionSafety, leader_append_only::LeaderAppendOnly,
    leader_completeness::LeaderCompleteness, log_matching::LogMatching, one_vote::OneVote,
    pre_vote::PreVote, state_machine_safety::StateMachineSafety,
};
use crate::{Committed, LogIndex, StateMachine, core::Core, log::state::State};

/// Checks all invariants for one cluster, and panics on a violation.
#[derive(Debug, Default)]
pub struct Invariants {
    /// The last commit index seen, keyed by node and by the ID of that node's start (its run).
    committed: BTreeMap<(u64, u64), LogIndex>,
    pre_vote: PreVote,
    election_safety: ElectionSafety,
    leader_append_only: LeaderAppendOnly,
    leader_completeness: LeaderCompleteness,
    log_matching: LogMatching,
    one_vote: OneVote,
    state_machine_safety: StateMachineSafety,
}

/// The state of one node that the checks inspect.
struct NodeState<'c> {
    id: u64,
    /// Identifies the node's run, and changes at each restart.
    run: u64,
    term: u64,
    /// The node's vote in the current term, or 0 if it has not voted.
    vote: u64,
    is_leader: bool,
    /// Whether the node has received a message since the last check.
    received_message: bool,
    /// Whether the node is the only voter.
    is_sole_voter: bool,
    log: &'c State,
    /// Index and term of each entry that the node has learned to be committed since the last check.
    committed: Vec<(LogIndex, u64)>,
}

impl NodeState<'_> {
    /// Returns the entries in the node's log, newest first.
    fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.log.entries.iter().rev()
    }
}

impl Invariants {
    /// Checks all invariants against one node. `heard` says whether it has received a message since the last check.
    pub fn check<M: StateMachine>(&mut self, core: &Core<M>, heard: bool) {
        let raft = &core.raw.raft;
        let log = core.raw.store();
        let run = log.run_id();
        let checked_index = self.committed.entry((raft.id, run)).or_default();
        let new_entries = (*checked_index + 1..=raft.raft_log.committed)
            .map(|index| (index, log.state().term(index)));
        let committed = new_entries.filter_map(|(index, term)| Some((index, term?)));
        let node = NodeState {
            id: raft.id,
            run,
            term: raft.term,
            vote: raft.vote,
            is_leader: raft.state == StateRole::Leader,
            received_message: heard,
            is_sole_voter: raft
                .prs()
                .conf()
                .voters()
                .ids()
                .iter()
                .all(|id| id == raft.id),
            log: log.state(),
            // The term of the entry before the log's first one may be unknown, which shows as 0.
            committed: committed.filter(|(_, term)| *term > 0).collect(),
        };
        *checked_index = raft.raft_log.committed;
        self.pre_vote.check(&node);
        self.election_safety.check(&node);
        self.leader_append_only.check(&node);
        self.log_matching.check(&node);
        self.one_vote.check(&node);
        self.state_machine_safety.check(&node);
        self.leader_completeness.check(&node);

        // While the invariants above hold, no committed entry is lost, so no leader may refuse a follower for that.
        let diverged = core.status().diverged;
        assert!(
            diverged.is_empty(),
            "node {} reports that the logs of {diverged:?} have diverged",
            node.id
        );
    }

    /// Returns all committed entries, starting with the first.
    pub fn history(&self) -> Vec<Committed> {
        let last = self.state_machine_safety.committed.last_key_value();
        let mut next = last.map(|(index, term)| (*index, *term));
        let mut entries = Vec::new();
        // Walk backwards, using the previous term recorded with each entry.
        while let Some((index, term)) = next.filter(|(index, _)| *index > 0) {
            let entry = self.log_matching.entries.get(&(index, term));
            assert!(
                entry.is_some(),
                "entry {index} of term {term} was never seen"
            );
            let Some((before, kind, data)) = entry else {
                break;
            };
            let command = match *kind {
                EntryType::EntryNormal => data.clone(),
                EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => Bytes::new(),
            };
            entries.push(Committed { index, command });
            next = Some((index - 1, before.unwrap_or_default()));
        }
        entries.reverse();
        entries
    }
}
