//! Passes queued commands and reads to Raft in batches, so that many of them share one replication round.

use bytes::Bytes;
use raft::eraftpb::{Entry, Message, MessageType};

use super::{Core, MAX_APPEND_BYTES};
use crate::{LogIndex, StateMachine, Unavailable, planted::is_planted};

/// Number of queued commands at which the leader starts a new replication round without waiting for the previous one to
/// commit.
const MIN_PIPELINED_BATCH: usize = 32;

impl<M: StateMachine> Core<M> {
    /// Passes queued commands and reads to Raft if there is a leader.
    pub(super) fn submit_queued_requests_to_raft(&mut self) {
        if self.leader() == 0 {
            return;
        }
        let last = self.raw.raft.raft_log.last_index();
        if !self.should_wait_for_larger_batch() {
            self.submit_commands();
        }
        self.broadcast_commit(last);
        // A new leader holds reads back until it has committed an entry in its term, because Raft would silently drop
        // them.
        if (!self.is_leader() || self.raw.raft.commit_to_current_term())
            && let Some(context) = self.reads.begin_read_index_round(self.now)
        {
            if is_planted("reads ask nobody") {
                self.reads
                    .finish_read_index_round(&context, self.machine.applied_index());
            } else {
                self.raw.read_index(context);
            }
        }
    }

    /// Returns true if the leader should hold new commands until the previous ones are committed, because one round for
    /// many commands costs little more than one for a few. Returns false once enough commands are queued.
    fn should_wait_for_larger_batch(&self) -> bool {
        let log = &self.raw.raft.raft_log;
        let forwarded = self.forwarded.iter().map(|message| message.entries.len());
        self.is_leader()
            && log.committed < log.last_index()
            && forwarded.sum::<usize>() + self.proposals.queued_len() < MIN_PIPELINED_BATCH
    }

    /// Sends a new commit index to the followers. `last` is the log's last index before the queued commands were
    /// submitted. If the log has grown since, the append messages already carry the commit index.
    fn broadcast_commit(&mut self, last: LogIndex) {
        let log = &self.raw.raft.raft_log;
        let committed = log.committed;
        if !self.is_leader() || committed <= self.broadcast_commit_index {
            return;
        }
        if log.last_index() == last {
            self.raw.raft.bcast_append();
        }
        self.broadcast_commit_index = committed;
    }

    /// Appends queued commands to the log, or forwards them to the leader.
    fn submit_commands(&mut self) {
        // Raise the message size limit for new entries, so that an up-to-date follower gets the whole batch in one
        // round.
        self.raw.raft.max_msg_size = self.config.max_batch_bytes as u64;
        for message in std::mem::take(&mut self.forwarded) {
            if let Err(error) = self.raw.step(message) {
                tracing::debug!(%error, "dropped commands forwarded by a peer");
            }
        }
        let mut max_bytes = self.config.max_batch_bytes;
        if let Some(capacity) = self.remaining_log_capacity() {
            let capacity = usize::try_from(capacity).unwrap_or(usize::MAX);
            if capacity <= self.config.max_command_bytes {
                self.proposals.fail_queued(&Unavailable::Full);
            }
            max_bytes = max_bytes.min(capacity);
        }
        let entries = self.proposals.take_batch(self.config.max_batch, max_bytes);
        if !entries.is_empty() {
            self.submit_entries(entries);
        }
        self.raw.raft.max_msg_size = MAX_APPEND_BYTES;
    }

    fn submit_entries(&mut self, entries: Vec<Entry>) {
        let contexts: Vec<Bytes> = entries.iter().map(|entry| entry.context.clone()).collect();
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgPropose);
        message.from = self.config.raft_id;
        message.set_entries(entries.into());
        if let Err(error) = self.raw.raft.step(message) {
            tracing::debug!(%error, "commands were not proposed");
            // Raft has dropped these proposals, so they will never be applied.
            for context in contexts {
                self.proposals.respond(&context, Err(Unavailable::NoLeader));
            }
        }
    }
}
