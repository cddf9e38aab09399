//! What is done to a group that does not run: a new one is begun with a state that is there already, and what is
//! left of a lost one is read.

use std::sync::Arc;

use bytes::Bytes;
use raft::eraftpb::EntryType;

use crate::{
    Committed, LogIndex, StartError, StateMachine,
    disk::Disk,
    log::{Log, scan},
};

/// Entries that are applied at once.
const BATCH: usize = 1000;

/// Begins the log of a new group, whose only member is `raft_id` and whose machine stands at `index`, in an empty
/// directory. `id`: of the log; any random number.
pub fn begin_at(
    disk: Arc<dyn Disk>,
    raft_id: u64,
    index: LogIndex,
    id: u64,
) -> Result<(), StartError> {
    Log::begin_at(disk, raft_id, index, id)
}

/// Has a machine apply all that a log holds, also what only this member may have had: where the others are gone
/// nobody can tell whether it was acknowledged. Writes nothing to the log.
pub fn salvage<M: StateMachine>(disk: &dyn Disk, machine: &mut M) -> Result<(), StartError> {
    let scanned = scan::scan(disk, machine.applied_index())?;
    let state = scanned
        .ok_or_else(|| StartError::Damaged("there is no log".to_owned()))?
        .state;
    let applied = machine.applied_index();
    if applied < state.base.index {
        return Err(StartError::Damaged(format!(
            "the log begins at {}, but the machine has applied up to {applied}",
            state.base.index
        )));
    }
    if state.unfinished_install(applied).is_some() {
        // What the log has is of before the snapshot that the machine was replaced by.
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
