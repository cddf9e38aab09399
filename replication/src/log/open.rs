//! Opens an existing log or creates a new one. An existing log is scanned and validated completely before anything is
//! repaired.

use std::sync::Arc;

use raft::eraftpb::{ConfState, Entry, HardState};

use super::{
    FIRST_SEQUENCE, Log, MarkerWriter, Position, Record, SYNC_MARKER, Scanned, SnapshotSlot, State,
    format, scan, torn,
};
use crate::{
    Beginning, LogIndex, MemberChange, StartError,
    disk::{Disk, File},
    members,
};

/// The term of the initial entries, which add a new group's founding members.
const FIRST_TERM: u64 = 1;

/// Options for opening a log.
pub(crate) struct Options<'a> {
    /// Size of one segment in bytes.
    pub(crate) segment_bytes: u64,
    /// The state machine's applied index. It must lie between the log's compaction point and its last entry.
    pub(crate) applied: u64,
    /// What to do if there is no log.
    pub(crate) beginning: &'a Beginning,
    /// A random number that becomes the log's ID if a new log is created.
    pub(crate) id: u64,
}

impl Log {
    /// Opens the log on `disk`, or creates it. Nothing is written until everything has been validated.
    pub(crate) fn open(disk: Arc<dyn Disk>, options: &Options<'_>) -> Result<Self, StartError> {
        let applied = options.applied;
        let Some(scanned) = scan::scan_log_segments(disk.as_ref(), applied)? else {
            let founders = match options.beginning {
                Beginning::Group(founders) => founders.as_slice(),
                Beginning::Joining => &[],
                Beginning::Over => {
                    return Err(scan::damaged_log_error(
                        "log/*.log are missing or empty, but this node has written a log before",
                    ));
                }
            };
            if applied > founders.len() as u64 {
                return Err(StartError::Damaged(format!(
                    "there is no log, but the tables have applied entries up to {applied}"
                )));
            }
            return Self::create(disk, options, founders);
        };

        let unfinished = scanned.state.interrupted_snapshot_install(applied);
        let base = scanned.state.base.index;
        let last = scanned.state.last_position().index;
        if unfinished.is_none() && !(base..=last).contains(&applied) {
            return Err(StartError::Damaged(format!(
                "the log covers entries {base} to {last}, but the tables have applied entries up to {applied}"
            )));
        }

        let mut log = Self::open_and_erase_torn_tail(disk, options, scanned)?;
        // An applied entry was committed, even if the log has not recorded that.
        log.state.hard.commit = log.state.hard.commit.max(applied);
        if let Some((at, _)) = &unfinished
            && at.term > log.state.hard.term
        {
            log.state.hard.term = at.term;
            log.state.hard.vote = 0;
        }

        // Always write a frame. That proves the disk writable, and its sequence number identifies this start of the
        // node.
        let records = unfinished.map(|(at, members)| Record::Snapshot(at, members));
        log.append(records.into_iter().collect())?;
        log.initial_members = log.state.members_at(applied);
        Ok(log)
    }

    /// Saves and erases a torn write, and removes a segment that has no frames. Both are made durable before any new
    /// frame is written.
    fn open_and_erase_torn_tail(
        disk: Arc<dyn Disk>,
        options: &Options<'_>,
        scanned: Scanned,
    ) -> Result<Self, StartError> {
        let Some(current) = scanned.segments.last() else {
            return Err(scan::damaged_log_error("the log has no segment"));
        };

        // Remove the preallocated next segment. It may hold part of a frame, and replaying the log may need its space.
        remove_if_present(disk.as_ref(), format::SPARE_SEGMENT)?;
        if let Some((segment, offset)) = scanned.torn {
            let file = torn::save_torn_write(disk.as_ref(), segment, offset, scanned.sequence)?;
            tracing::warn!(
                segment = format::segment_name(segment),
                offset,
                file,
                "the log ends with a torn or damaged write, which was saved and removed from the log"
            );
        }
        if let Some(number) = scanned.empty_segment {
            disk.remove(&format::segment_name(number))?;
        }

        let file = disk.open(&format::segment_name(current.number), false)?;
        if scanned.torn.is_some() {
            scan::visit_nonzero_chunks(file.as_ref(), scanned.end, |at, chunk| {
                file.write_at(at, &vec![0; chunk.len()])?;
                Ok(true)
            })?;
        }

        let capacity = file.len()?.max(options.segment_bytes);
        file.allocate(capacity)?;
        file.sync_data()?;
        disk.sync_dir()?;

        Ok(Self {
            sequence: scanned.sequence,
            state: scanned.state,
            segments: scanned.segments,
            end: scanned.end,
            capacity,
            run_id: scanned.sequence,
            ..Self::new(disk, file, options.segment_bytes, scanned.log)
        })
    }

    /// Creates a new log with one committed entry for each founding member.
    fn create(
        disk: Arc<dyn Disk>,
        options: &Options<'_>,
        founders: &[u64],
    ) -> Result<Self, StartError> {
        let mut log = Self::create_empty(disk, options.segment_bytes, options.id)?;
        let mut records = vec![Record::Membership(0, Default::default())];
        for (voter, index) in founders.iter().zip(1..) {
            records.push(Record::Entry(build_add_voter_entry(*voter, index)));
        }
        log.state.hard = HardState {
            term: if founders.is_empty() { 0 } else { FIRST_TERM },
            commit: founders.len() as u64,
            ..HardState::default()
        };
        log.append(records)?;
        log.initial_members = log.state.members_at(options.applied);
        Ok(log)
    }

    /// Removes any old log files and returns a log without frames.
    fn create_empty(disk: Arc<dyn Disk>, segment_bytes: u64, id: u64) -> Result<Self, StartError> {
        for number in scan::list_log_segment_numbers(disk.as_ref())? {
            disk.remove(&format::segment_name(number))?;
        }
        remove_if_present(disk.as_ref(), format::SPARE_SEGMENT)?;
        remove_if_present(disk.as_ref(), SYNC_MARKER)?;
        disk.sync_dir()?;
        let file = disk.open(&format::segment_name(super::FIRST_SEGMENT), true)?;
        Ok(Self::new(disk, file, segment_bytes, id))
    }

    fn new(disk: Arc<dyn Disk>, file: Box<dyn File>, segment_bytes: u64, id: u64) -> Self {
        Self {
            file,
            disk,
            segment_bytes,
            id,
            sequence: FIRST_SEQUENCE,
            state: State::default(),
            segments: Vec::new(),
            end: 0,
            capacity: 0,
            spare: None,
            marker: MarkerWriter::default(),
            buffer: Vec::new(),
            written: 0,
            poisoned: None,
            run_id: FIRST_SEQUENCE,
            initial_members: Default::default(),
            snapshot: SnapshotSlot::default(),
        }
    }
}

/// Creates the log of a new group in an empty directory. Its only member is `raft_id`, and its state machine is at
/// `index`. `id` is a random number that becomes the log's ID.
pub fn begin_at(
    disk: Arc<dyn Disk>,
    raft_id: u64,
    index: LogIndex,
    id: u64,
) -> Result<(), StartError> {
    let mut log = Log::create_empty(disk, 1, id)?;
    let at = Position {
        index,
        term: FIRST_TERM,
    };
    let members = ConfState {
        voters: vec![raft_id],
        ..ConfState::default()
    };
    log.state.hard = HardState {
        term: FIRST_TERM,
        commit: index,
        ..HardState::default()
    };
    log.append(vec![Record::Snapshot(at, members)])?;
    Ok(())
}

fn remove_if_present(disk: &dyn Disk, name: &str) -> std::io::Result<()> {
    match disk.remove(name) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

fn build_add_voter_entry(voter: u64, index: u64) -> Entry {
    let change = MemberChange {
        voters: vec![voter],
        ..MemberChange::default()
    };
    Entry {
        term: FIRST_TERM,
        index,
        ..members::membership_change_entry(&change)
    }
}
