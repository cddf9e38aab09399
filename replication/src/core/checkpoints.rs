//! Limits the disk space that the log uses: schedules checkpoints of the state machine, and compacts the log after
//! them.

use super::{Core, disk_space::Space, duration_to_ticks};
use crate::{Fault, StateMachine, planted::is_planted};

impl<M: StateMachine> Core<M> {
    pub(super) fn maybe_checkpoint(&mut self) -> Result<(), Fault> {
        let is_due = self.raw.store().bytes_written() >= self.checkpoint.next;
        let age = self.now - self.checkpoint.tick;
        let interval = duration_to_ticks(self.config.checkpoint_interval, self.config.tick);
        let has_new_entries = self.machine.applied_index() > self.checkpoint.durable;
        if has_new_entries && (is_due || age >= interval) {
            if self.is_disk_low() {
                // The disk is almost full, so the log gives up its preallocated segment to make room for the
                // checkpoint. Checkpoint synchronously, or the log would take that space back before the checkpoint is
                // done.
                return self.checkpoint();
            }
            self.begin_checkpoint()?;
        }
        self.compact_log()
    }

    /// Starts a checkpoint in the background.
    pub(super) fn begin_checkpoint(&mut self) -> Result<(), Fault> {
        self.prepare_for_checkpoint()?;
        self.machine.begin_checkpoint()
    }

    /// Makes the state machine durable, compacts the log and removes old segments, so that the next startup replays as
    /// little as possible. Used at shutdown and when the disk is almost full.
    pub fn checkpoint(&mut self) -> Result<(), Fault> {
        self.prepare_for_checkpoint()?;
        self.machine.checkpoint()?;
        self.compact_log()?;
        self.raw.mut_store().remove_obsolete_segments(usize::MAX)
    }

    /// Records that a checkpoint is starting, and schedules the next one.
    fn prepare_for_checkpoint(&mut self) -> Result<(), Fault> {
        if self.disk.own == Space::Full {
            // Delete the log's preallocated segment to make room for the checkpoint. The log allocates it again later.
            self.raw.mut_store().delete_spare_segment()?;
        }
        self.checkpoint.tick = self.now;
        let written = self.raw.store().bytes_written();
        self.checkpoint.next = written.saturating_add(self.config.checkpoint_bytes);
        Ok(())
    }

    /// Compacts the log up to the state machine's durable index, keeping the entries that followers may still need.
    fn compact_log(&mut self) -> Result<(), Fault> {
        let durable = if is_planted("the log is cut before the tables are durable") {
            self.machine.applied_index()
        } else {
            self.machine.durable_index()
        };
        if durable <= self.checkpoint.durable {
            return Ok(());
        }
        self.checkpoint.durable = durable;
        let target = if self.is_sole_member() {
            durable
        } else {
            let state = self.raw.store().state();
            state.compaction_index(durable, self.config.keep_entries, self.config.keep_bytes)
        };
        // Keep the entries after a snapshot that is being sent, because the follower needs them next. If the disk is
        // almost full, discard them anyway; the follower then gets another snapshot.
        let needed = self.snapshots_sent.values().map(|sent| sent.index).min();
        let needed = if self.is_disk_low() { None } else { needed };
        let target = needed.map_or(target, |needed| target.min(needed));
        self.raw.mut_store().compact(target)
    }
}
