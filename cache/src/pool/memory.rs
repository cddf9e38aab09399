//! The memory tier. It uses the same kind of slots as the disk tier, but in locked memory, so a chunk can be read as
//! soon as it is filled, before it reaches the disk. It is empty after every start.

use std::sync::Arc;

use bytes::Bytes;

use super::{
    checksum,
    index::SlotContents,
    map::create_memory_segment,
    slot::{Slot, VerifyIntervals},
    slot_table::{Reach, SlotTable},
};
use crate::{
    chunk::{ChunkName, chunk_index},
    eviction::Victims,
};

/// The memory tier of one cache.
pub(crate) struct Memory {
    pub(crate) slot_table: SlotTable,
    slots: u32,
}

impl Memory {
    /// Creates a memory tier with as many slots as fit in `size` bytes, possibly none. Memory is allocated on demand.
    pub(crate) fn open(size: u64, intervals: VerifyIntervals) -> Self {
        let opened = match chunk_index(size) {
            0 => Ok((Vec::new(), false)),
            slots => create_memory_segment(slots),
        };
        let (handles, is_locked) = opened.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot allocate the memory cache (cache.memory); continuing without it");
            (Vec::new(), false)
        });
        let intervals = if is_locked {
            intervals.without_residency_checks()
        } else {
            intervals
        };
        let slots = u32::try_from(handles.len()).unwrap_or(u32::MAX);
        let handles = handles.into_iter().map(|handle| (handle, None)).collect();
        let slot_table = SlotTable::new(slots, intervals, handles);
        Self { slot_table, slots }
    }

    /// Stores a copy of a verified chunk, and returns its slot and a slice that pins the slot. Returns `None` if every
    /// slot is pinned, there are no slots, or the write fails.
    pub(crate) fn store(&self, name: ChunkName, pieces: &[Bytes]) -> Option<(Arc<Slot>, Bytes)> {
        let evict = || self.slot_table.evict(Victims::Any).is_some();
        let mut handle = self.slot_table.take_free(evict)?;
        if let Err(error) = handle.write(pieces) {
            // Out of memory, for example. The caller falls back to the disk tier.
            tracing::warn!(%error, "a chunk could not be kept in memory");
            self.slot_table.return_unused(handle);
            return None;
        }
        let contents = SlotContents::from_pieces(name, pieces);
        let sum = checksum::compute_checksum(pieces);
        let now = Some(self.slot_table.now());
        let slot = self.slot_table.insert(handle, contents, sum, now);
        let bytes = slot.pin();
        Some((slot, bytes))
    }

    /// Verifies a slot against its digest and returns its bytes if they are intact. Drops a corrupt chunk. Blocks.
    pub(crate) fn verify(&self, slot: &Arc<Slot>) -> Option<Bytes> {
        let bytes = self.slot_table.verify(slot);
        if bytes.is_none() {
            self.slot_table.remove(slot);
        }
        bytes
    }

    /// Verifies a slot for an audit and returns whether it is intact, or `None` if it was skipped. Drops a corrupt
    /// chunk. Blocks.
    pub(crate) fn audit(&self, slot: &Arc<Slot>) -> Option<bool> {
        self.slot_table.audit(slot, Reach::Memory).inspect(|good| {
            if !good {
                self.slot_table.remove(slot);
            }
        })
    }

    /// Drops a chunk and returns its length, if it was cached. Current readers can continue to read it.
    pub(crate) fn forget(&self, name: ChunkName) -> Option<u32> {
        self.slot_table.forget(name).map(|(_, len)| len)
    }

    /// Returns the number of occupied slots and the total number of slots.
    pub(crate) fn usage(&self) -> (u64, u64) {
        (self.slot_table.occupied_slot_count(), self.slots.into())
    }
}
