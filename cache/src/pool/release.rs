//! Gives the disk space of slots back to the file system, and takes it again once the disk has room.
//!
//! A released slot is a hole in its segment file. It stays out of the free list until its space is reserved again. A
//! restart forgets which slots are holes, and writing to one then allocates its space or fails like any other write.

use std::time::Instant;

use super::{Disk, Pool, layout::Layout, map::SlotHandle};
use crate::{chunk::CHUNK_SIZE, eviction::Victims};

/// How many released slots get their space back at a time.
const RESTORED_SLOTS: usize = 16;

impl Pool {
    /// Releases slots until the disk has `wanted` bytes free, evicting chunks if necessary. Does nothing if the pool is
    /// too small for that to succeed, unless `allow_partial`. Blocks.
    pub(crate) fn free_disk_space(&self, wanted: u64, allow_partial: bool) {
        let Some(Disk { layout, .. }) = &self.disk else {
            return;
        };
        let lacking = || wanted.saturating_sub(layout.free_bytes().unwrap_or(u64::MAX));
        if !allow_partial && lacking() > self.releasable_bytes() {
            return;
        }
        if layout.frees_space_at_once() {
            self.release_slots_while(Victims::Any, |_| lacking() > 0);
        } else {
            self.release_by_count(layout, wanted);
        }
    }

    /// Releases as much as the disk lacks, where the free space may grow only later. Releasing until it has grown would
    /// empty the pool.
    fn release_by_count(&self, layout: &Layout, wanted: u64) {
        let mut pending = self.pending_space.lock();
        let Ok(free) = layout.free_bytes() else {
            return;
        };
        let needed = pending.bytes_to_release(wanted, free, Instant::now());
        if needed == 0 {
            return;
        }

        // Unused slots go first. They count only as far as the free space grows, because they may already be holes.
        if self.release_slots_while(Victims::None, |_| true) > 0 {
            layout.commit_released_space();
        }
        let gained = layout.free_bytes().unwrap_or(free).saturating_sub(free);

        let released =
            self.release_slots_while(Victims::Any, |released| released + gained < needed);
        if released > 0 {
            pending.add(released, free + gained, Instant::now());
            layout.commit_released_space();
        }
        pending.observe(layout.free_bytes().unwrap_or(free));
    }

    /// Returns the most disk space that [`Self::free_disk_space`] can free.
    pub(crate) fn releasable_bytes(&self) -> u64 {
        let Some(Disk { layout, .. }) = &self.disk else {
            return 0;
        };
        let growth = self.growth.lock();
        let slots = layout.slots_before_segment(growth.next_segment) as usize;
        slots.saturating_sub(growth.released.len()) as u64 * u64::from(CHUNK_SIZE)
    }

    /// Releases every slot that holds no chunk. Blocks.
    pub(crate) fn release_free_slots(&self) {
        self.release_slots_while(Victims::None, |_| true);
    }

    /// Returns the number of bytes released. `is_needed` gets the number so far.
    fn release_slots_while(&self, victims: Victims, is_needed: impl Fn(u64) -> bool) -> u64 {
        // Bound the work, because fills can restore slots meanwhile.
        let mut remaining = self.releasable_bytes() / u64::from(CHUNK_SIZE);
        let mut released = 0;
        let mut busy = Vec::new();
        while remaining > 0
            && is_needed(released)
            && let Some(handle) = self.slot_table.take_free(|| self.evict(victims))
        {
            remaining -= 1;
            match handle.release_space() {
                Ok(true) => {
                    self.growth.lock().released.push(handle);
                    released += u64::from(CHUNK_SIZE);
                }
                Ok(false) => busy.push(handle),
                Err(error) => {
                    tracing::debug!(%error, "cannot release the space of a cache slot");
                    busy.push(handle);
                    break;
                }
            }
        }
        for handle in busy {
            self.slot_table.return_unused(handle);
        }
        released
    }

    /// Puts some released slots back into use, if the disk has room for them beyond `keep_free`.
    pub(super) fn reuse_released_slots(&self, disk: &Disk, released: &mut Vec<SlotHandle>) -> bool {
        let count = released.len().min(RESTORED_SLOTS);
        let bytes = count as u64 * u64::from(CHUNK_SIZE);
        if !disk.layout.may_grow_by(bytes).unwrap_or(false) {
            return false;
        }
        let handles = released.split_off(released.len() - count);
        for handle in &handles {
            // If this fails, the write allocates the space.
            drop(handle.reserve_space());
        }
        self.slot_table.add_free(handles);
        true
    }
}
