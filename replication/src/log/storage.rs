//! Implements raft-rs's `Storage` trait, through which Raft reads the log.

use std::cell::{Cell, RefCell};

use raft::{
    GetEntriesContext, RaftState, Storage, StorageError,
    eraftpb::{Entry, Snapshot},
};

use super::Log;
use crate::planted::is_planted;

/// Passes a snapshot from the state machine to Raft. Raft asks for one in the middle of a step, when the state machine
/// is not accessible. The log tells Raft to retry, and the core puts the snapshot here in the meantime.
#[derive(Default)]
pub(crate) struct SnapshotSlot {
    wanted: Cell<bool>,
    prepared: RefCell<Option<Snapshot>>,
}

impl SnapshotSlot {
    /// Returns true if Raft has asked for a snapshot since the last call.
    pub(crate) fn take_request(&self) -> bool {
        self.wanted.take()
    }

    /// Stores a snapshot for Raft. `None` frees the previous one.
    pub(crate) fn put(&self, snapshot: Option<Snapshot>) {
        self.prepared.replace(snapshot);
    }

    /// Returns the stored snapshot if its index is at least `at_least` and it lists `to` as a member. A peer rejects a
    /// snapshot that does not list it.
    fn get(&self, at_least: u64, to: u64) -> Option<Snapshot> {
        let prepared = self.prepared.borrow();
        let snapshot = prepared.as_ref()?;
        let metadata = snapshot.get_metadata();
        let members = metadata.get_conf_state();
        let is_member = members.voters.contains(&to) || members.learners.contains(&to);
        (is_member && metadata.index >= at_least).then(|| snapshot.clone())
    }
}

fn estimate_log_entry_bytes(entry: &Entry) -> u64 {
    /// Approximate encoded size in bytes of an entry's fields other than data and context.
    const FIELDS: usize = 24;
    (entry.data.len() + entry.context.len() + FIELDS) as u64
}

impl Storage for Log {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let mut hard = self.state.hard.clone();
        if is_planted("a vote is forgotten by a restart") {
            hard.vote = 0;
        }
        Ok(RaftState::new(hard, self.initial_members.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        let limit = max_size.into().unwrap_or(u64::MAX);
        if low <= self.state.base.index {
            return Err(StorageError::Compacted.into());
        }
        if high > self.state.last_position().index + 1 {
            return Err(StorageError::Unavailable.into());
        }
        let mut size = 0;
        let mut entries = Vec::new();
        for index in low..high {
            let entry = self.state.entry(index).ok_or(StorageError::Unavailable)?;
            size += estimate_log_entry_bytes(entry);
            // Always return at least one entry, however large.
            if size > limit && !entries.is_empty() {
                break;
            }
            entries.push(entry.clone());
        }
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index < self.state.base.index {
            return Err(StorageError::Compacted.into());
        }
        self.state
            .term(index)
            .ok_or_else(|| StorageError::Unavailable.into())
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.state.base.index + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.state.last_position().index)
    }

    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        // An older snapshot would leave a gap before the log's first entry.
        let at_least = request_index.max(self.state.base.index);
        self.snapshot.get(at_least, to).ok_or_else(|| {
            self.snapshot.wanted.set(true);
            StorageError::SnapshotTemporarilyUnavailable.into()
        })
    }
}
