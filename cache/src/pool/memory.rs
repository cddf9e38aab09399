//! The memory tier. It uses the same kind of slots as the disk tier, but in locked memory, so a chunk can be read as
//! soon as it is filled, before it reaches the disk. It is empty after every start.

use std::sync::Arc;

use bytes::Bytes;

use super::{
    checksum,
    index::SlotContents,
    map::open_memory,
    slot::{Slot, VerifyIntervals},
    slot_table::SlotTable,
};
use crate::{
    Reach,
    chunk::{ChunkName, chunk_index},
};

/// The memory tier of one cache.
pub(crate) struct Memory {
    slot_table: SlotTable,
    slots: u32,
}

impl Memory {
    /// Creates a memory tier with as many slots as fit in `size` bytes, possibly none. Memory is allocated on demand.
    pub(crate) fn open(size: u64, intervals: VerifyIntervals) -> Self {
        let handles = match chunk_index(size) {
            0 => Ok(Vec::new()),
            slots => open_memory(slots),
        };
        let handles = handles.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot allocate the memory cache (cache.memory); continuing without it");
            Vec::new()
        });
        let slots = u32::try_from(handles.len()).unwrap_or(u32::MAX);
        let handles = handles.into_iter().map(|handle| (handle, None)).collect();
        let slot_table = SlotTable::new(slots, intervals, handles);
        Self { slot_table, slots }
    }

    /// Returns the slot that holds the chunk. Counts as a read for eviction.
    pub(crate) fn find(&self, name: ChunkName) -> Option<Arc<Slot>> {
        self.slot_table.find(name)
    }

    /// Stores a copy of a verified chunk, and returns its slot and a slice that pins the slot. Returns `None` if every
    /// slot is pinned, there are no slots, or the write fails.
    pub(crate) fn store(&self, name: ChunkName, pieces: &[Bytes]) -> Option<(Arc<Slot>, Bytes)> {
        let evict = || self.slot_table.evict().is_some();
        let mut handle = self.slot_table.take_free(evict)?;
        if let Err(error) = handle.write(pieces) {
            // Out of memory, for example. The caller falls back to the disk tier.
            tracing::warn!(%error, "a chunk could not be kept in memory");
            self.slot_table.return_unused(handle);
            return None;
        }
        let contents = SlotContents::from_pieces(name, pieces);
        let sum = checksum::compute_checksum(pieces);
        let slot = self.slot_table.insert(handle, contents, sum, true);
        let bytes = slot.pin();
        Some((slot, bytes))
    }

    /// Returns the chunk as a slice that pins the slot, or `None` if it must be verified first.
    pub(crate) fn bytes(&self, slot: &Arc<Slot>) -> Option<Bytes> {
        self.slot_table.bytes(slot)
    }

    /// Verifies a slot against its digest and returns its bytes if they are intact. Drops a corrupt chunk. Blocks.
    pub(crate) fn verify(&self, slot: &Arc<Slot>) -> Option<Bytes> {
        let bytes = self.slot_table.verify(slot);
        if bytes.is_none() {
            self.slot_table.remove(slot);
        }
        bytes
    }

    /// Returns the slot with this number if it holds a chunk. Does not count as a read.
    pub(crate) fn slot(&self, number: u32) -> Option<Arc<Slot>> {
        self.slot_table.slot(number)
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

    /// Returns true if `slot` is still the current slot of its chunk.
    pub(crate) fn is_current(&self, slot: &Arc<Slot>) -> bool {
        self.slot_table.is_current(slot)
    }

    /// Drops a chunk and returns its length, if it was cached. Current readers can continue to read it.
    pub(crate) fn forget(&self, name: ChunkName) -> Option<u32> {
        self.slot_table.forget(name).map(|(_, len)| len)
    }

    /// Returns the digests in `names` that are not in the memory tier.
    pub(crate) fn missing(&self, names: &[ChunkName]) -> Vec<ChunkName> {
        self.slot_table.missing(names)
    }

    /// Returns the digests of all chunks in the memory tier.
    pub(crate) fn names(&self) -> Vec<ChunkName> {
        self.slot_table.names()
    }

    /// Returns the number of occupied slots and the total number of slots.
    pub(crate) fn usage(&self) -> (u64, u64) {
        (self.slot_table.used(), self.slots.into())
    }
}
