//! Linearizable reads with Raft's ReadIndex.
//!
//! In a *round*, the leader confirms with a quorum that it still leads, and reports its commit index. One round runs at
//! a time, shared by all reads that were waiting when it began. A later read must wait for the next round, because a
//! round's index does not cover writes acknowledged after the round began.

use std::mem;

use crate::{
    LogIndex, Unavailable,
    proposals::{Origin, Waiter},
};

type PendingRead = Waiter<LogIndex>;

struct Round {
    number: u64,
    /// The tick at which the round began.
    started_at: u64,
    readers: Vec<PendingRead>,
}

/// This node's reads that are waiting for a response.
pub(crate) struct Reads {
    origin: Origin,
    rounds: u64,
    waiting: Vec<PendingRead>,
    round: Option<Round>,
    /// The reads of finished ReadIndex rounds, each group with the log index that this node must apply before it
    /// responds.
    awaiting_apply: Vec<(LogIndex, Vec<PendingRead>)>,
}

impl Reads {
    pub(crate) fn new(origin: Origin) -> Self {
        Self {
            origin,
            rounds: 0,
            waiting: Vec::new(),
            round: None,
            awaiting_apply: Vec::new(),
        }
    }

    pub(crate) fn len(&self) -> usize {
        let finished = self.awaiting_apply.iter();
        let unapplied: usize = finished.map(|(_, readers)| readers.len()).sum();
        let round = self.round.as_ref().map_or(0, |round| round.readers.len());
        self.waiting.len() + round + unapplied
    }

    /// Queues a read for the next round.
    pub(crate) fn enqueue(&mut self, reader: Waiter<LogIndex>) {
        self.waiting.push(reader);
    }

    /// Begins a ReadIndex round if reads are waiting and none is in progress. Returns the ID that Raft echoes with the
    /// result.
    pub(crate) fn begin_read_index_round(&mut self, now: u64) -> Option<Vec<u8>> {
        if self.waiting.is_empty() || self.round.is_some() {
            return None;
        }
        self.rounds += 1;
        let mut context = Vec::new();
        self.origin.encode_request_id(self.rounds, &mut context);
        self.round = Some(Round {
            number: self.rounds,
            started_at: now,
            readers: mem::take(&mut self.waiting),
        });
        Some(context)
    }

    /// Finishes the ReadIndex round whose ID is `context`. Its reads complete once `index` is applied.
    pub(crate) fn finish_read_index_round(&mut self, context: &[u8], index: LogIndex) {
        let number = self.origin.parse_own_request_id(context);
        if let Some(round) = self.round.take_if(|round| Some(round.number) == number) {
            self.awaiting_apply.push((index, round.readers));
        }
    }

    /// Completes the reads whose index is at most `applied`.
    pub(crate) fn complete_up_to(&mut self, applied: LogIndex) {
        let done = self.awaiting_apply.extract_if(.., |it| it.0 <= applied);
        for reader in done.flat_map(|(_, readers)| readers) {
            reader.respond(Ok(applied));
        }
    }

    /// Abandons the current ReadIndex round and queues its reads for the next one. Used when a message may have been
    /// lost or the leader has changed.
    pub(crate) fn requeue_in_flight_reads(&mut self) {
        if let Some(round) = self.round.take() {
            self.waiting.extend(round.readers);
        }
    }

    /// Restarts a ReadIndex round that is at least `max_age` ticks old, and fails the reads whose deadline has passed.
    pub(crate) fn retry_or_expire_reads(&mut self, now: u64, max_age: u64, reason: &Unavailable) {
        let is_stale = |round: &Round| now.saturating_sub(round.started_at) >= max_age;
        if self.round.as_ref().is_some_and(is_stale) {
            self.requeue_in_flight_reads();
        }
        let is_late = |reader: &mut PendingRead| reader.deadline <= now;
        let finished = self.awaiting_apply.iter_mut();
        let unapplied = finished.flat_map(|(_, readers)| readers.extract_if(.., is_late));
        for reader in self.waiting.extract_if(.., is_late).chain(unapplied) {
            reader.respond(Err(reason.clone()));
        }
    }

    /// Fails all pending reads.
    pub(crate) fn fail_all(&mut self, reason: &Unavailable) {
        self.requeue_in_flight_reads();
        let finished = self.awaiting_apply.drain(..);
        let unapplied = finished.flat_map(|(_, readers)| readers);
        for reader in self.waiting.drain(..).chain(unapplied) {
            reader.respond(Err(reason.clone()));
        }
    }
}
