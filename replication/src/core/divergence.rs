//! Detects a follower that has committed an entry which the leader does not have.
//!
//! Raft rules that out only while no member forgets what it has acknowledged. A voter whose disk is rolled back can
//! help to elect a leader that lacks committed entries. Raft would then count the acknowledgements of a follower that
//! still has those entries, and in the end replace its state with a snapshot.
//!
//! A follower therefore names its last committed entry in each append response, in the fields `commit_term` and
//! `context`, which Raft and earlier releases ignore in these messages. The term alone would not do, because a voter
//! that was rolled back can vote twice in one term.

use bytes::Bytes;
use raft::eraftpb::{Message, MessageType};

use super::Core;
use crate::{LogIndex, StateMachine};

impl<M: StateMachine> Core<M> {
    /// Returns the term and the ticket of the entry at `index`. They are 0 and empty if this member does not have them.
    fn identify_entry(&self, index: LogIndex) -> (u64, Bytes) {
        let term = self.raw.raft.raft_log.term(index).unwrap_or(0);
        match self.raw.store().state().entry(index) {
            // A stored entry with another term is about to be replaced.
            Some(entry) if entry.term == term => (term, entry.context.clone()),
            Some(_) | None => (term, Bytes::new()),
        }
    }

    pub(crate) fn add_committed_entry_to_message(&self, message: &mut Message) {
        if message.get_msg_type() == MessageType::MsgAppendResponse {
            (message.commit_term, message.context) = self.identify_entry(message.commit);
        }
    }

    /// Returns false if the sender's log has diverged from this member's, so that the message must be dropped.
    pub(super) fn admit_message_unless_diverged(&mut self, message: &Message) -> bool {
        if !self.lacks_committed_entry_of(message) {
            return !self.diverged.contains(&message.from);
        }

        // A deposed leader may lack a committed entry too. So record the follower only if its entry cannot come after
        // those that this member has committed itself.
        let raft = &self.raw.raft;
        let (committed, committed_term) = raft.raft_log.commit_info();
        let is_proven = message.commit <= committed
            || message.commit_term < committed_term
            || committed_term == raft.term;
        if is_proven {
            self.diverged.insert(message.from);
        }
        false
    }

    /// Returns true if this member leads, and a follower reports a committed entry that differs from this member's or
    /// is beyond the end of its log. An entry that the log no longer has cannot be compared.
    fn lacks_committed_entry_of(&self, message: &Message) -> bool {
        let raft = &self.raw.raft;
        let can_compare = self.is_leader()
            && message.get_msg_type() == MessageType::MsgAppendResponse
            && message.term == raft.term
            && message.commit_term != 0
            && message.commit >= raft.raft_log.first_index();
        if !can_compare {
            return false;
        }
        let (term, ticket) = self.identify_entry(message.commit);
        let has_both_tickets = !ticket.is_empty() && !message.context.is_empty();
        term != message.commit_term || (has_both_tickets && ticket != message.context)
    }
}
