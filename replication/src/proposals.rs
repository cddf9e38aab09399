//! Tracks this node's pending proposals.
//!
//! A proposal is queued until there is a leader. Its log entry then carries a *ticket* in its context: a unique ID that
//! finds the waiting caller when the entry is applied.

use std::collections::{BTreeMap, VecDeque};

use bytes::{Bytes, BytesMut};
use raft::eraftpb::Entry;
use tokio::sync::oneshot;

use crate::Unavailable;

/// The channel for a request's response. A caller that stops waiting drops the receiver, which is harmless.
pub(crate) type Responder<T> = oneshot::Sender<Result<T, Unavailable>>;

/// Identifies the node that made a proposal or read, and which start (`run`) of that node it was.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Origin {
    pub(crate) raft_id: u64,
    pub(crate) run: u64,
}

/// Size in bytes of a ticket, the unique ID of a request: Raft ID, run ID and request number, 8 bytes each.
const TICKET_BYTES: usize = 24;

impl Origin {
    /// Appends to `out` the unique ID (ticket) of this node's request with this `number`.
    pub(crate) fn encode_request_id(self, number: u64, out: &mut impl Extend<u8>) {
        for part in [self.raft_id, self.run, number] {
            out.extend(part.to_le_bytes());
        }
    }

    /// Returns the request number in `ticket`, or `None` if it was issued by another node or before this node
    /// restarted.
    pub(crate) fn parse_own_request_id(self, ticket: &[u8]) -> Option<u64> {
        let ([raft_id, run, number], []) = ticket.as_chunks::<8>() else {
            return None;
        };
        let [raft_id, run, number] = [*raft_id, *run, *number].map(u64::from_le_bytes);
        (Self { raft_id, run } == self).then_some(number)
    }
}

/// Returns the log entry that proposes a command to the state machine.
pub(crate) fn command_to_log_entry(data: Bytes) -> Entry {
    Entry {
        data,
        ..Entry::default()
    }
}

/// A caller that waits for the response to a proposal or read.
pub(crate) struct Waiter<T> {
    pub(crate) responder: Responder<T>,
    /// The tick at which the request times out.
    pub(crate) deadline: u64,
}

impl<T> Waiter<T> {
    pub(crate) fn respond(self, response: Result<T, Unavailable>) {
        // The send fails only if the caller has stopped waiting, which is harmless.
        let _ = self.responder.send(response);
    }
}

/// This node's proposals that are waiting for a response.
pub(crate) struct Proposals<O> {
    origin: Origin,
    next: u64,
    /// Proposals not yet passed to Raft, with their ticket numbers.
    queued: VecDeque<(u64, Entry)>,
    /// The waiting callers by ticket number, which is also the order of their deadlines.
    waiting: BTreeMap<u64, Waiter<O>>,
    /// The ticket numbers of this node's proposals, by their index in the local log. Until an entry is committed,
    /// another leader's entry may replace it.
    tickets_by_index: BTreeMap<u64, u64>,
}

impl<O> Proposals<O> {
    pub(crate) fn new(origin: Origin) -> Self {
        Self {
            origin,
            next: 0,
            queued: VecDeque::new(),
            waiting: BTreeMap::new(),
            tickets_by_index: BTreeMap::new(),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Returns the number of proposals not yet passed to Raft.
    pub(crate) fn queued_len(&self) -> usize {
        self.queued.len()
    }

    /// Queues a proposal until Raft can take it.
    pub(crate) fn enqueue(&mut self, proposal: Entry, waiter: Waiter<O>) {
        self.waiting.insert(self.next, waiter);
        self.queued.push_back((self.next, proposal));
        self.next += 1;
    }

    /// Takes the next entries to propose, up to `max` entries and `max_bytes` bytes. The first entry is taken
    /// regardless of its size.
    pub(crate) fn take_batch(&mut self, max: usize, max_bytes: usize) -> Vec<Entry> {
        let mut tickets = BytesMut::with_capacity(self.queued.len().min(max) * TICKET_BYTES);
        let mut entries = Vec::with_capacity(self.queued.len().min(max));
        let mut size = 0;
        while entries.len() < max
            && let Some((_, next)) = self.queued.front()
            && (entries.is_empty() || size + next.data.len() <= max_bytes)
            && let Some((ticket, mut entry)) = self.queued.pop_front()
        {
            size += entry.data.len();
            // Skip a command whose caller has already stopped waiting.
            let waiting = self.waiting.get(&ticket);
            if waiting.is_none_or(|waiting| waiting.responder.is_closed()) {
                self.waiting.remove(&ticket);
                continue;
            }
            self.origin.encode_request_id(ticket, &mut tickets);
            entry.context = tickets.split().freeze();
            entries.push(entry);
        }
        entries
    }

    /// Records the log index of a proposal, if the entry's ticket (`context`) shows that this node proposed it.
    pub(crate) fn record_proposal_log_index(&mut self, index: u64, context: &[u8]) {
        if let Some(ticket) = self.origin.parse_own_request_id(context) {
            self.tickets_by_index.insert(index, ticket);
        }
    }

    /// Responds to the caller of the proposal whose ticket is `context`, if that caller is waiting on this node.
    pub(crate) fn respond(&mut self, context: &[u8], response: Result<O, Unavailable>) {
        if let Some(ticket) = self.origin.parse_own_request_id(context)
            && let Some(waiting) = self.waiting.remove(&ticket)
        {
            waiting.respond(response);
        }
    }

    /// Fails the proposals that are still pending although the log is applied up to `index`, which includes their
    /// position. Either another leader's entries replaced them, or a snapshot was installed, which may or may not
    /// include them.
    pub(crate) fn fail_up_to(&mut self, index: u64, reason: &Unavailable) {
        while let Some(first) = self.tickets_by_index.first_entry()
            && *first.key() <= index
        {
            if let Some(waiting) = self.waiting.remove(&first.remove()) {
                waiting.respond(Err(reason.clone()));
            }
        }
    }

    /// Fails the proposals whose deadline has passed: with `NoLeader` if they were never passed to Raft, and otherwise
    /// with `Timeout`.
    pub(crate) fn expire(&mut self, now: u64) {
        let first_queued = self.queued.front().map_or(u64::MAX, |(ticket, _)| *ticket);
        while let Some(first) = self.waiting.first_entry()
            && first.get().deadline <= now
        {
            let reason = if *first.key() < first_queued {
                Unavailable::Timeout
            } else {
                Unavailable::NoLeader
            };
            first.remove().respond(Err(reason));
        }
        while let Some((ticket, _)) = self.queued.front()
            && !self.waiting.contains_key(ticket)
        {
            self.queued.pop_front();
        }
    }

    /// Fails the proposals not yet passed to Raft.
    pub(crate) fn fail_queued(&mut self, reason: &Unavailable) {
        for (ticket, _) in self.queued.drain(..) {
            if let Some(waiting) = self.waiting.remove(&ticket) {
                waiting.respond(Err(reason.clone()));
            }
        }
    }

    /// Fails all pending proposals.
    pub(crate) fn fail_all(&mut self, reason: &Unavailable) {
        self.queued.clear();
        self.tickets_by_index.clear();
        while let Some((_, waiting)) = self.waiting.pop_first() {
            waiting.respond(Err(reason.clone()));
        }
    }
}
