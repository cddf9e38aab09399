//! Detects a follower that has committed an entry which the leader does not have.
//!
//! Raft rules that out only while no member forgets what it has acknowledged. A voter whose disk is rolled back can
//! help to elect a leader that lacks committed entries. Raft would then count the acknowledgements of a follower that
//! still has those entries, and in the end replace its state with a snapshot.
//!
//! A follower therefore names its last committed entry in each append response, in the fields `commit_term` and
//! `context`, which Raft and earlier releases ignore in these messages. The term alone would not do, because a voter
//! that was rolled back can vote twice in one term.
//!
//! Even an idle group commits entries, so a diverged log does not prove that a user's write was lost. The follower
//! therefore also names its last such writes, as `entries` without data. A leader that has those has all earlier ones.

use bytes::Bytes;
use raft::eraftpb::{Entry, EntryType, Message, MessageType};

use super::Core;
use crate::{LogIndex, Loss, StateMachine};

/// The result of the last search for a user's write among the applied entries, so that each is decoded only once.
#[derive(Default)]
pub(super) struct UserWriteSearch {
    searched_up_to: LogIndex,
    last_found: LogIndex,
}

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

    /// Returns the index of the last user's write that comes after the index `after`, and not after `up_to`.
    fn find_user_write(&self, after: LogIndex, up_to: LogIndex) -> Option<LogIndex> {
        let log = self.raw.store().state();
        let mut entries = (after + 1..=up_to)
            .rev()
            .map_while(|index| log.entry(index));
        let found = entries.find(|entry| {
            entry.entry_type == EntryType::EntryNormal
                && !entry.data.is_empty()
                && self.machine.is_user_write(&entry.data)
        });
        found.map(|entry| entry.index)
    }

    /// Returns the last user's write that this member has applied, and the last one that it has not applied yet. The
    /// second may be committed too, because a member that is killed forgets its latest commit index.
    fn last_user_writes(&mut self) -> impl Iterator<Item = LogIndex> + use<M> {
        let applied = self.machine.applied_index();
        if let Some(index) = self.find_user_write(self.user_writes.searched_up_to, applied) {
            self.user_writes.last_found = index;
        }
        self.user_writes.searched_up_to = applied;

        // Any entry that the log no longer has may have been a user's write.
        let log = self.raw.store().state();
        let last_applied = self.user_writes.last_found.max(log.base.index);
        let pending = self.find_user_write(applied, log.last_position().index);
        std::iter::once(last_applied).chain(pending)
    }

    pub(crate) fn add_committed_entry_to_message(&mut self, message: &mut Message) {
        if message.get_msg_type() != MessageType::MsgAppendResponse {
            return;
        }
        (message.commit_term, message.context) = self.identify_entry(message.commit);
        for index in self.last_user_writes() {
            let (term, context) = self.identify_entry(index);
            message.entries.push(Entry {
                index,
                term,
                context,
                ..Entry::default()
            });
        }
    }

    /// Returns false if the sender's log has diverged from this member's, so that the message must be dropped.
    pub(super) fn admit_message_unless_diverged(&mut self, message: &Message) -> bool {
        if !self.lacks_committed_entry_of(message) {
            return !self.diverged.contains_key(&message.from);
        }

        // A deposed leader may lack a committed entry too. So record the follower only if its entry cannot come after
        // those that this member has committed itself.
        let raft = &self.raw.raft;
        let (committed, committed_term) = raft.raft_log.commit_info();
        let is_proven = message.commit <= committed
            || message.commit_term < committed_term
            || committed_term == raft.term;
        if is_proven {
            let loss = self.classify_loss(message);
            self.diverged.entry(message.from).or_insert(loss);
        }
        false
    }

    /// Returns what this member lacks of the log of a diverged follower. Release 0.3.0 names no user's write.
    fn classify_loss(&self, message: &Message) -> Loss {
        let mut named = message.entries.iter();
        let has_lost_write =
            named.any(|entry| self.lacks_entry(entry.index, entry.term, &entry.context));
        if has_lost_write || message.entries.is_empty() {
            Loss::UserWrites
        } else {
            Loss::Bookkeeping
        }
    }

    /// Returns true if this member leads, and a follower reports a committed entry that this member lacks.
    fn lacks_committed_entry_of(&self, message: &Message) -> bool {
        self.is_leader()
            && message.get_msg_type() == MessageType::MsgAppendResponse
            && message.term == self.raw.raft.term
            && self.lacks_entry(message.commit, message.commit_term, &message.context)
    }

    /// Returns true if another member's entry differs from this member's, or is beyond the end of its log. An entry that
    /// the log no longer has cannot be compared.
    fn lacks_entry(&self, index: LogIndex, term: u64, ticket: &Bytes) -> bool {
        if term == 0 || index < self.raw.raft.raft_log.first_index() {
            return false;
        }
        let (own_term, own_ticket) = self.identify_entry(index);
        let has_both_tickets = !own_ticket.is_empty() && !ticket.is_empty();
        own_term != term || (has_both_tickets && own_ticket != *ticket)
    }
}
