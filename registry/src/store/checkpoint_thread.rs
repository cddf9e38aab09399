//! Runs checkpoints in the background, and resumes one that a full disk has interrupted.

use std::sync::{Arc, atomic::Ordering};

use glimpse_base::ImageId;
use glimpse_replication::Fault;

use super::{Shared, Store};
use crate::{
    base::Base,
    changes::{ALL, Changes},
    checkpoint,
    encoding::fault,
    tables::{self, IDS, RECORDS},
};

impl Shared {
    /// Writes a checkpoint of `changes` and switches readers over to it. If `may_defer`, a full disk leaves the
    /// checkpoint for [`Shared::resume_checkpoint`] to finish.
    pub(super) fn write_checkpoint(&self, changes: &Changes, may_defer: bool) -> Result<(), Fault> {
        let write = || checkpoint::write_changes_durably(&self.database, changes);
        let growth = if may_defer {
            self.file.defer_if_full(write)?
        } else {
            write()?
        };
        if let Some(budget) = self.disk_budget.get() {
            budget.record_checkpoint(growth);
        }
        self.publish_checkpoint_if_durable(changes)
    }

    /// Finishes the checkpoint that a full disk has interrupted, if it fits now.
    pub(super) fn resume_checkpoint(&self) -> Result<(), Fault> {
        let is_written = self.file.retry_deferred_writes();
        if is_written.map_err(fault("checkpointing"))? {
            tracing::info!("wrote the checkpoint that waited for disk space");
        }
        let changes = self.current.read().frozen_changes();
        self.publish_checkpoint_if_durable(&changes)
    }

    /// Switches readers over to the checkpoint of `changes`, unless it waits for disk space.
    fn publish_checkpoint_if_durable(&self, changes: &Changes) -> Result<(), Fault> {
        if self.file.has_deferred_writes() {
            tracing::warn!(
                "the registry's disk is full, so a checkpoint waits in memory; free disk space"
            );
            return Ok(());
        }
        let base = Arc::new(Base::open_last_checkpoint(&self.database, &self.cache)?);
        let rows = changes.rows(RECORDS, ALL);
        let rows = rows.filter_map(|(key, _)| tables::decode_row_number(key).ok());
        let ids = changes.rows(IDS, ALL);
        let ids = ids.filter_map(|(key, _)| key.as_slice().try_into().ok().map(ImageId));
        self.cache
            .advance_to_checkpoint(base.last_applied_index(), rows, ids);
        let previous = self.current.write().finish_checkpoint(base);
        // The old state may be large, so drop it outside the lock.
        drop(previous);
        Ok(())
    }
}

impl Store {
    /// Waits for the running checkpoint, and resumes it if a full disk has interrupted it.
    pub(super) fn finish_earlier_checkpoint(&mut self) -> Result<(), Fault> {
        self.wait_for_checkpoint()?;
        if self.shared.file.has_deferred_writes() {
            self.start_checkpoint_thread(Shared::resume_checkpoint)?;
        }
        self.wait_for_checkpoint()
    }

    /// Runs `write` on a new thread, or at once if checkpoints are synchronous.
    pub(super) fn start_checkpoint_thread(
        &mut self,
        write: impl FnOnce(&Shared) -> Result<(), Fault> + Send + 'static,
    ) -> Result<(), Fault> {
        let shared = Arc::clone(&self.shared);
        let write = move || write(&shared);
        self.checkpoint_thread = if self.is_synchronous {
            write().map(|()| None)
        } else {
            self.pacing.is_urgent.store(false, Ordering::Relaxed);
            let thread = std::thread::Builder::new().name("tables".to_owned());
            let thread = thread.spawn(write).map(Some);
            thread.map_err(fault("starting a thread"))
        };
        self.checkpoint_thread
            .as_ref()
            .map(drop)
            .map_err(Fault::clone)
    }

    /// Waits for the running checkpoint, if any.
    pub(super) fn wait_for_checkpoint(&mut self) -> Result<(), Fault> {
        const WHAT: &str = "writing the tables";
        let running = self.checkpoint_thread.as_mut();
        let Some(thread) = running.map_err(|fault| fault.clone())?.take() else {
            return Ok(());
        };
        self.pacing.is_urgent.store(true, Ordering::Relaxed);
        let written = thread.join();
        let written = written.unwrap_or_else(|_| Err(fault(WHAT)("the writer thread panicked")));
        if let Err(fault) = &written {
            self.checkpoint_thread = Err(fault.clone());
        }
        written
    }
}
