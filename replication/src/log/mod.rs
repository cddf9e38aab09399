//! The append-only log that holds Raft's durable state. Each batch of changes takes one frame and one fdatasync. The
//! format is described in [`mod@format`].
//!
//! A failed write or fsync is never retried. The contents of the disk are then unknown, because the kernel may have
//! dropped the dirty pages. The log rejects all further writes and the node stops.

use std::sync::Arc;

use raft::eraftpb::{ConfState, HardState, Snapshot};

use self::{
    marker::{MarkerWriter, SyncedFrame},
    record::{Position, Record},
    scan::{FIRST_SEGMENT, FIRST_SEQUENCE, Scanned, Segment},
    state::State,
};
use crate::{
    Fault,
    disk::{Disk, File},
    planted::is_planted,
};

pub(crate) mod format;
mod marker;
mod open;
pub(crate) mod record;
pub(crate) mod scan;
pub(crate) mod state;
mod storage;
mod torn;

#[cfg(test)]
mod tests;

pub use self::{marker::SYNC_MARKER, open::begin_at, torn::torn_writes};
pub(crate) use self::{open::Options, storage::SnapshotSlot};

/// An open log.
pub(crate) struct Log {
    disk: Arc<dyn Disk>,
    segment_bytes: u64,
    id: u64,
    /// The sequence number of the next frame, which is one checksummed write of a batch of records.
    sequence: u64,
    state: State,
    /// All segments, oldest first. New frames go to the last one.
    segments: Vec<Segment>,
    file: Box<dyn File>,
    /// The offset of the next frame in the current segment.
    end: u64,
    /// The size of the current segment in bytes.
    capacity: u64,
    /// The next segment file, preallocated so that a full disk is noticed while the current segment still has space.
    spare: Option<Box<dyn File>>,
    marker: MarkerWriter,
    /// The buffer in which frames are built, kept to reuse its allocation.
    buffer: Vec<u8>,
    /// Bytes written since the log was opened.
    written: u64,
    poisoned: Option<Fault>,
    run_id: u64,
    /// The membership at the state machine's applied index when the log was opened.
    initial_members: ConfState,
    snapshot: SnapshotSlot,
}

/// Deletes the preallocated next segment of a log that is not open, so that a start on a full disk has space to write.
pub fn release_spare_segment(disk: &dyn Disk) {
    // Opening the log reports any error, and preallocates the segment again.
    drop(disk.remove(format::SPARE_SEGMENT));
}

impl Log {
    /// Returns an ID for this start of the node: the sequence number of the frame that was written when the log was
    /// opened.
    pub(crate) fn run_id(&self) -> u64 {
        self.run_id
    }

    /// Bytes written since the log was opened.
    pub(crate) fn bytes_written(&self) -> u64 {
        self.written
    }

    /// Returns the log's contents.
    pub(crate) fn state(&self) -> &State {
        &self.state
    }

    /// Sets Raft's hard state (term, vote, commit index) in memory only. It reaches the disk with the next frame, which
    /// is soon enough if only the commit index has changed.
    pub(crate) fn set_hard_state(&mut self, hard: HardState) {
        self.state.hard = hard;
    }

    /// Sets the commit index in memory only, like [`Log::set_hard_state`].
    pub(crate) fn set_commit(&mut self, commit: u64) {
        self.state.hard.commit = commit;
    }

    /// Makes `records` durable, in one frame together with the hard state.
    pub(crate) fn append(&mut self, records: Vec<Record>) -> Result<(), Fault> {
        if let Some(fault) = &self.poisoned {
            return Err(fault.clone());
        }
        self.write_and_sync_frame(&records)
            .map_err(|error| self.poison("writing the log", &error))?;
        for record in records {
            if let (Record::Entry(entry), Some(segment)) = (&record, self.segments.last_mut()) {
                segment.last_index = segment.last_index.max(entry.index);
            }
            self.state
                .apply_log_record(record)
                .map_err(|cause| Fault::new("appending to the log", cause))?;
        }
        Ok(())
    }

    fn build_frame(&mut self, records: &[Record]) -> std::io::Result<u64> {
        Record::HardState(self.state.hard.clone()).encode(&mut self.buffer);
        for record in records {
            record.encode(&mut self.buffer);
        }
        if !format::write_frame_header_and_padding(&mut self.buffer, self.id, self.sequence) {
            return Err(std::io::Error::other("a frame is over 4 GiB"));
        }
        Ok(self.buffer.len() as u64)
    }

    fn write_and_sync_frame(&mut self, records: &[Record]) -> std::io::Result<()> {
        format::reserve_frame_header(&mut self.buffer);
        let mut size = self.build_frame(records)?;
        if self.end.saturating_add(size) > self.capacity {
            size = self.roll_segment(records)?;
        }
        self.file.write_at(self.end, &self.buffer)?;
        if !is_planted("the log is not synced") {
            self.file.sync_data()?;
        }
        if self.end == 0 {
            self.disk.sync_dir()?;
        }
        let synced = SyncedFrame {
            log: self.id,
            sequence: self.sequence,
        };
        self.marker.write(self.disk.as_ref(), synced)?;
        self.end += size;
        self.written += size;
        self.sequence += 1;
        Ok(())
    }

    /// Starts the next segment file and builds its first frame, which holds the membership, the compaction point, the
    /// hard state and `records`. Returns the frame's size.
    fn roll_segment(&mut self, records: &[Record]) -> std::io::Result<u64> {
        format::reserve_frame_header(&mut self.buffer);
        for record in self.state.initial_records_for_new_segment() {
            record.encode(&mut self.buffer);
        }
        let size = self.build_frame(records)?;
        let last = self.segments.last();
        let number = last.map_or(FIRST_SEGMENT, |segment| segment.number + 1);
        let name = format::segment_name(number);
        self.capacity = self.segment_bytes.max(size);
        self.file = match self.spare.take_if(|_| size <= self.segment_bytes) {
            Some(spare) => {
                self.disk.rename(format::SPARE_SEGMENT, &name)?;
                spare
            }
            None => {
                let file = self.disk.open(&name, true)?;
                file.allocate(self.capacity)?;
                file
            }
        };
        self.segments.push(Segment {
            number,
            last_index: 0,
        });
        self.end = 0;
        Ok(size)
    }

    /// Removes one obsolete segment, and preallocates the next segment if that has not been done. A full disk is not a
    /// fault.
    pub(crate) fn prepare_next_segment(&mut self) -> Result<(), Fault> {
        if self.poisoned.is_some() {
            return Ok(());
        }
        self.remove_obsolete_segments(1)?;
        if self.spare.is_none() {
            self.spare = self
                .allocate_spare_segment()
                .map_err(|error| self.poison("preallocating a segment of the log", &error))?;
        }
        Ok(())
    }

    fn allocate_spare_segment(&self) -> std::io::Result<Option<Box<dyn File>>> {
        let file = match self.disk.open(format::SPARE_SEGMENT, true) {
            Err(error) if is_disk_full(&error) => return Ok(None),
            file => file?,
        };
        match file.allocate(self.segment_bytes) {
            Ok(()) => {
                file.prefill(self.segment_bytes);
                Ok(Some(file))
            }
            Err(error) if is_disk_full(&error) => {
                // Release the partial allocation, because other writers need the remaining space more.
                self.disk.remove(format::SPARE_SEGMENT)?;
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Deletes the preallocated next segment to free its space.
    pub(crate) fn delete_spare_segment(&mut self) -> Result<(), Fault> {
        if self.spare.take().is_none() {
            return Ok(());
        }
        self.remove_segment(format::SPARE_SEGMENT)
    }

    /// Removes a segment file durably.
    fn remove_segment(&mut self, name: &str) -> Result<(), Fault> {
        let removed = self.disk.remove(name).and_then(|()| self.disk.sync_dir());
        removed.map_err(|error| self.poison("removing a segment of the log", &error))
    }

    /// Returns the bytes left in the current segment, or `None` if they are no limit because the next one is
    /// preallocated.
    pub(crate) fn bytes_left_without_spare_segment(&self) -> Option<u64> {
        let remaining = self.capacity.saturating_sub(self.end);
        self.spare.is_none().then_some(remaining)
    }

    /// Returns the free space on the disk in bytes.
    pub(crate) fn free_disk_bytes(&self) -> Result<u64, Fault> {
        self.disk
            .available()
            .map_err(|error| Fault::new("checking the free space on the log's disk", error))
    }

    /// Discards the entries up to `index`. Segments that become obsolete are removed later, because removing them all
    /// at once would delay the next write.
    pub(crate) fn compact(&mut self, index: u64) -> Result<(), Fault> {
        if index <= self.state.base.index {
            return Ok(());
        }
        let Some(term) = self.state.term(index) else {
            let cause = format!("it does not contain entry {index}");
            return Err(Fault::new("compacting the log", cause));
        };
        self.append(vec![Record::Compacted(Position { index, term })])
    }

    fn poison(&mut self, what: &'static str, error: &std::io::Error) -> Fault {
        self.poisoned.insert(Fault::new(what, error)).clone()
    }

    /// Removes up to `limit` obsolete segments, oldest first.
    pub(crate) fn remove_obsolete_segments(&mut self, limit: usize) -> Result<(), Fault> {
        for _ in 0..limit {
            let [oldest, _, ..] = self.segments.as_slice() else {
                break;
            };
            if oldest.last_index > self.state.base.index {
                break;
            }
            // Make each removal durable before the next, because a gap in the segment numbers would look like
            // corruption.
            let name = format::segment_name(oldest.number);
            self.remove_segment(&name)?;
            self.segments.remove(0);
        }
        Ok(())
    }

    /// Records durably that a snapshot is about to replace the state machine. A crash after the state machine is
    /// replaced, but before the log is updated, can then be distinguished from corruption.
    pub(crate) fn record_snapshot_install_start(
        &mut self,
        snapshot: &Snapshot,
    ) -> Result<(), Fault> {
        let (at, members) = snapshot_metadata(snapshot);
        self.append(vec![Record::Installing(at, members)])
    }

    /// Returns the record that resets the log once the state machine holds `snapshot`.
    pub(crate) fn snapshot_installed_record(snapshot: &Snapshot) -> Record {
        let (at, members) = snapshot_metadata(snapshot);
        Record::Snapshot(at, members)
    }

    /// Returns the slot through which a requested snapshot is passed to Raft.
    pub(crate) fn snapshot_slot(&self) -> &SnapshotSlot {
        &self.snapshot
    }
}

/// Returns true if the file system or the quota has no space left.
pub fn is_disk_full(error: &std::io::Error) -> bool {
    use std::io::ErrorKind::{QuotaExceeded, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded)
}

fn snapshot_metadata(snapshot: &Snapshot) -> (Position, ConfState) {
    let metadata = snapshot.get_metadata();
    let at = Position {
        index: metadata.index,
        term: metadata.term,
    };
    (at, metadata.get_conf_state().clone())
}
