//! Salvages the log of a group that has lost its quorum.

use bytes::Bytes;
use raft::eraftpb::EntryType;

use crate::{Committed, StartError, StateMachine, disk::Disk, log::scan};

/// Number of log entries that [`salvage`] applies to the state machine at a time.
const BATCH: usize = 1000;

/// Applies every entry in the log to `machine`, including entries that only this member may have. Without the other
/// members it is impossible to know whether those were acknowledged. Does not write to the log.
pub fn salvage<M: StateMachine>(disk: &dyn Disk, machine: &mut M) -> Result<(), StartError> {
    let scanned = scan::scan_log_segments(disk, machine.applied_index())?;
    let scan::Scanned { state, .. } =
        scanned.ok_or_else(|| scan::damaged_log_error("there is no log"))?;
    let applied = machine.applied_index();
    if applied < state.base.index {
        return Err(StartError::Damaged(format!(
            "the log begins at {}, but the tables have applied entries up to {applied}",
            state.base.index
        )));
    }
    if state.interrupted_snapshot_install(applied).is_some() {
        // Apply nothing: the log's entries predate the snapshot that has replaced the state machine.
        return Ok(());
    }
    let left: Vec<Committed> = state
        .entries
        .into_iter()
        .filter(|entry| entry.index > applied)
        .map(|entry| Committed {
            index: entry.index,
            command: match entry.entry_type {
                EntryType::EntryNormal => entry.data,
                EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => Bytes::new(),
            },
        })
        .collect();
    for batch in left.chunks(BATCH) {
        machine.apply(batch)?;
        machine.settle()?;
    }
    Ok(())
}
