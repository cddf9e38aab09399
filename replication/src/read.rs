//! Linearizable reads with Raft's ReadIndex.
//!
//! In a *round*, the leader confirms with a quorum that it still leads, and reports its commit index. One round runs at
//! a time, shared by all reads that were waiting when it began. A later read must wait for the next round, because a
//! round's index does not cover writes acknowledged after the round began.
//!
//! A round that takes too long may have been lost, so another one begins. The link may also just be slow, so a read
//! accepts the result of any round that began after the read arrived.

use std::mem;

use crate::{
    LogIndex, Unavailable,
    proposals::{Origin, Waiter},
};

type PendingRead = Waiter<LogIndex>;

/// This node's reads that are waiting for a response.
pub(crate) struct Reads {
    origin: Origin,
    rounds: u64,
    waiting: Vec<PendingRead>,
    /// The tick at which the newest round began, until it finishes or takes too long.
    round_started_at: Option<u64>,
    /// The reads that wait for a round's result, each group with the number of the first round that covers it.
    in_flight: Vec<(u64, Vec<PendingRead>)>,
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
            round_started_at: None,
            in_flight: Vec::new(),
            awaiting_apply: Vec::new(),
        }
    }

    pub(crate) fn len(&self) -> usize {
        let groups = self.in_flight.iter().chain(&self.awaiting_apply);
        let grouped: usize = groups.map(|(_, readers)| readers.len()).sum();
        self.waiting.len() + grouped
    }

    /// Queues a read for the next round.
    pub(crate) fn enqueue(&mut self, reader: Waiter<LogIndex>) {
        self.waiting.push(reader);
    }

    /// Begins a ReadIndex round if reads are waiting and none is in progress. Returns the ID that Raft echoes with the
    /// result.
    pub(crate) fn begin_read_index_round(&mut self, now: u64) -> Option<Vec<u8>> {
        if self.round_started_at.is_some() || (self.waiting.is_empty() && self.in_flight.is_empty())
        {
            return None;
        }
        self.rounds += 1;
        let mut context = Vec::new();
        self.origin.encode_request_id(self.rounds, &mut context);
        self.round_started_at = Some(now);
        self.in_flight
            .push((self.rounds, mem::take(&mut self.waiting)));
        Some(context)
    }

    /// Finishes the ReadIndex round whose ID is `context`. Its reads complete once `index` is applied.
    pub(crate) fn finish_read_index_round(&mut self, context: &[u8], index: LogIndex) {
        let Some(number) = self.origin.parse_own_request_id(context) else {
            return;
        };
        if number == self.rounds {
            self.round_started_at = None;
        }
        for (_, readers) in self.in_flight.extract_if(.., |(first, _)| *first <= number) {
            self.awaiting_apply.push((index, readers));
        }
    }

    /// Completes the reads whose index is at most `applied`.
    pub(crate) fn complete_up_to(&mut self, applied: LogIndex) {
        let done = self.awaiting_apply.extract_if(.., |read| read.0 <= applied);
        for reader in done.flat_map(|(_, readers)| readers) {
            reader.respond(Ok(applied));
        }
    }

    /// Abandons the unfinished ReadIndex rounds and queues their reads for the next one. Used when the leader has
    /// changed.
    pub(crate) fn requeue_in_flight_reads(&mut self) {
        self.round_started_at = None;
        for (_, readers) in self.in_flight.drain(..) {
            self.waiting.extend(readers);
        }
    }

    /// Allows another ReadIndex round if the newest is at least `max_age` ticks old, and fails the reads whose deadline
    /// has passed.
    pub(crate) fn retry_or_expire_reads(&mut self, now: u64, max_age: u64, reason: &Unavailable) {
        self.round_started_at
            .take_if(|started| now.saturating_sub(*started) >= max_age);
        let is_late = |reader: &mut PendingRead| reader.deadline <= now;
        let groups = self.in_flight.iter_mut().chain(&mut self.awaiting_apply);
        let grouped = groups.flat_map(|(_, readers)| readers.extract_if(.., is_late));
        for reader in self.waiting.extract_if(.., is_late).chain(grouped) {
            reader.respond(Err(reason.clone()));
        }
        self.in_flight.retain(|(_, readers)| !readers.is_empty());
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

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn late_result_completes_only_earlier_reads() {
        let mut reads = Reads::new(Origin { raft_id: 1, run: 1 });
        let [mut first, mut second, mut third] = [0, 4, 8].map(|now| {
            let (responder, response) = oneshot::channel();
            reads.enqueue(Waiter {
                responder,
                deadline: 100,
            });
            reads.retry_or_expire_reads(now, 4, &Unavailable::Timeout);
            (reads.begin_read_index_round(now).unwrap(), response)
        });
        reads.finish_read_index_round(&second.0, 7);
        reads.complete_up_to(7);
        assert!(matches!(first.1.try_recv(), Ok(Ok(7))));
        assert!(matches!(second.1.try_recv(), Ok(Ok(7))));
        assert_eq!(reads.len(), 1);

        reads.retry_or_expire_reads(100, 4, &Unavailable::Timeout);
        assert!(matches!(third.1.try_recv(), Ok(Err(Unavailable::Timeout))));
        assert_eq!(reads.begin_read_index_round(100), None);
    }
}
