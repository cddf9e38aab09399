//! The memory tier: the same slots in memory that is locked, where what is filled can be read at once, before
//! any disk has it. It is made anew with each start.

use std::sync::Arc;

use bytes::Bytes;

use super::{
    index::Held,
    map::open_memory,
    shelf::Shelf,
    slot::{Checks, Slot},
    sum,
};
use crate::{
    Reach,
    chunk::{CHUNK_SIZE, ChunkName},
};

/// The memory of one cache.
pub(crate) struct Memory {
    shelf: Shelf,
    slots: u32,
}

impl Memory {
    /// Of so many bytes at most: as many whole chunks as fit, maybe none. Memory is taken as it is needed.
    pub(crate) fn open(size: u64, checks: Checks) -> Self {
        let slots = u32::try_from(size / u64::from(CHUNK_SIZE)).unwrap_or(u32::MAX);
        let places = match slots {
            0 => Ok(Vec::new()),
            _ => open_memory(slots),
        };
        let places = places.unwrap_or_else(|error| {
            tracing::warn!(%error, "the cache has no memory tier (cache.memory)");
            Vec::new()
        });
        let slots = u32::try_from(places.len()).unwrap_or(u32::MAX);
        let places = places.into_iter().map(|place| (place, None)).collect();
        let shelf = Shelf::new(slots, checks, places);
        Self { shelf, slots }
    }

    /// The slot that holds the chunk; counts as a read.
    pub(crate) fn find(&self, name: ChunkName) -> Option<Arc<Slot>> {
        self.shelf.find(name)
    }

    /// Takes in a copy of a verified chunk: its slot, and a slice that pins it. `None`: every slot is pinned,
    /// or there are none.
    pub(crate) fn store(&self, name: ChunkName, pieces: &[Bytes]) -> Option<(Arc<Slot>, Bytes)> {
        let mut place = self.shelf.take(|| self.shelf.evict().is_some())?;
        if let Err(error) = place.write(pieces) {
            // No memory left, say: the disk tier takes it.
            tracing::warn!(%error, "a chunk could not be kept in memory");
            self.shelf.put_off(place);
            return None;
        }
        let slot = self
            .shelf
            .insert(place, Held::of(name, pieces), sum::of(pieces), true);
        let bytes = slot.pin();
        Some((slot, bytes))
    }

    /// The chunk as a slice that pins the slot. `None`: it must be verified first.
    pub(crate) fn bytes(&self, slot: &Arc<Slot>) -> Option<Bytes> {
        self.shelf.bytes(slot)
    }

    /// Compares a slot with its name: its bytes if they are good. What is not is forgotten. Blocks.
    pub(crate) fn verify(&self, slot: &Arc<Slot>) -> Option<Bytes> {
        let bytes = self.shelf.verify(slot);
        if bytes.is_none() {
            self.shelf.remove(slot);
        }
        bytes
    }

    /// The slot with this number, if it holds a chunk; no read.
    pub(crate) fn slot(&self, number: u32) -> Option<Arc<Slot>> {
        self.shelf.slot(number)
    }

    /// Compares a slot with its name: whether it is good. What is not is forgotten. Blocks.
    pub(crate) fn audit(&self, slot: &Arc<Slot>) -> Option<bool> {
        self.shelf.audit(slot, Reach::Memory).inspect(|good| {
            if !good {
                self.shelf.remove(slot);
            }
        })
    }

    /// Whether a slot still is the one that holds its chunk.
    pub(crate) fn holds(&self, slot: &Arc<Slot>) -> bool {
        self.shelf.holds(slot)
    }

    /// Forgets a chunk: its bytes here, if it was held. Who reads it reads on.
    pub(crate) fn forget(&self, name: ChunkName) -> Option<u32> {
        self.shelf.forget(name).map(|(_, len)| len)
    }

    /// Those of the chunks that are not held.
    pub(crate) fn missing(&self, names: &[ChunkName]) -> Vec<ChunkName> {
        self.shelf.missing(names)
    }

    /// The names of all chunks that are held.
    pub(crate) fn names(&self) -> Vec<ChunkName> {
        self.shelf.names()
    }

    /// Slots that hold a chunk, and slots in all.
    pub(crate) fn usage(&self) -> (u64, u64) {
        (self.shelf.used(), self.slots.into())
    }
}
