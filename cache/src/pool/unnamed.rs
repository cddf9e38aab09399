//! Writes a chunk to the disk tier in two steps: first its bytes, through the page cache, and then its digest.
//!
//! Between the steps the slot is in neither the slot table nor the index, so no reader can find it. After a crash it is
//! a free slot.

use std::{io, sync::Arc};

use bytes::Bytes;

use super::{Pool, Slot, checksum, index::SlotContents, map::SlotHandle, slot::PoolMillis};
use crate::{chunk::ChunkName, eviction::Victims};

/// A slot that has a chunk's bytes but no digest. It must be passed to [`Pool::publish_chunk`] or [`Pool::discard_unnamed_slot`].
pub(crate) struct UnnamedSlot {
    handle: SlotHandle,
    len: u32,
    sum: u64,
    written_at: PoolMillis,
}

impl UnnamedSlot {
    /// Returns the length of the slot's chunk.
    pub(crate) fn chunk_len(&self) -> u32 {
        self.len
    }
}

impl Pool {
    /// Writes a chunk to a slot. Returns `Ok(None)` if no slot is free and none of `victims` can be evicted. Blocks.
    pub(crate) fn write_unpublished_chunk(
        &self,
        pieces: &[Bytes],
        victims: Victims,
    ) -> io::Result<Option<UnnamedSlot>> {
        let len: usize = pieces.iter().map(Bytes::len).sum();
        let written = self.allocate_and_write_slot(victims, |handle| handle.write(pieces))?;
        Ok(written.map(|(handle, ())| UnnamedSlot {
            handle,
            len: u32::try_from(len).unwrap_or(u32::MAX),
            sum: checksum::DEFERRED,
            written_at: self.slot_table.now(),
        }))
    }

    /// Makes a written chunk readable. `name` must be the digest of the bytes that were written, which count as
    /// verified at the time of the write. If the chunk is cached already, returns its existing slot.
    pub(crate) fn publish_chunk(&self, unnamed: UnnamedSlot, name: ChunkName) -> Arc<Slot> {
        let UnnamedSlot {
            handle,
            len,
            sum,
            written_at,
        } = unnamed;
        let number = handle.number();
        let contents = SlotContents { name, len };
        let slot = self
            .slot_table
            .insert(handle, contents, sum, Some(written_at));
        self.mark_index_entry_dirty(number);
        slot
    }

    /// Makes a written chunk readable and returns its bytes. The slot is not reused until they are dropped. Returns
    /// `None` if another slot already has the chunk and needs verification.
    pub(crate) fn publish_and_pin(&self, unnamed: UnnamedSlot, name: ChunkName) -> Option<Bytes> {
        let number = unnamed.handle.number();
        let slot = self.publish_chunk(unnamed, name);
        if slot.number() == number {
            Some(slot.pin())
        } else {
            self.slot_table.verified_bytes(&slot)
        }
    }

    /// Writes a verified chunk with its checksum, and publishes it like [`Self::publish_and_pin`]. Also returns
    /// `Ok(None)` if every slot is pinned or still being sent from. Blocks.
    pub(crate) fn store_and_pin(
        &self,
        name: ChunkName,
        pieces: &[Bytes],
    ) -> io::Result<Option<Bytes>> {
        let Some(mut unnamed) = self.write_unpublished_chunk(pieces, Victims::Any)? else {
            return Ok(None);
        };
        unnamed.sum = checksum::compute_checksum(pieces);
        Ok(self.publish_and_pin(unnamed, name))
    }

    /// Publishes a chunk that no client has asked for. For eviction, its first read then counts like a fill.
    pub(crate) fn publish_chunk_as_unread(&self, unnamed: UnnamedSlot, name: ChunkName) {
        let number = unnamed.handle.number();
        let slot = self.publish_chunk(unnamed, name);
        if slot.number() == number {
            slot.eviction_counter().set_unread();
        }
    }

    /// Frees a slot without ever making its bytes readable.
    pub(crate) fn discard_unnamed_slot(&self, unnamed: UnnamedSlot) {
        self.slot_table.return_unused(unnamed.handle);
    }
}
