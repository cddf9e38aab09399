//! Stores verified chunks in the tiers: in memory immediately, then on disk in the background (write-behind).

use std::{io, sync::Arc};

use bytes::Bytes;

use super::{Cache, Keep, stats::add_to_counter};
use crate::{
    chunk::{ChunkName, ChunkRef},
    pool::Slot,
    sync::spawn_blocking,
};

/// A chunk that was read from its source and verified, and whether a tier stores it.
pub(super) struct Filled {
    pub(super) bytes: Bytes,
    pub(super) pooled: bool,
    /// The chunk's memory slot, if it still has to be written to disk.
    pub(super) unwritten_slot: Option<Arc<Slot>>,
}

impl Cache {
    /// Computes a chunk's digest and caches the chunk unless it is all zeros or already cached. Also returns its memory
    /// slot if it still has to be written to disk. Blocks.
    pub(super) fn hash_and_store_chunk(
        &self,
        pieces: Vec<Bytes>,
        keep: Keep,
    ) -> (ChunkRef, Option<Arc<Slot>>) {
        let chunk = ChunkRef::from_pieces(&pieces);
        let Some(name) = chunk.name().filter(|name| self.count_held(&[*name]) == 0) else {
            return (chunk, None);
        };
        let bytes: usize = pieces.iter().map(Bytes::len).sum();
        let Ok(filled) = self.store_in_tiers(name, pieces, keep) else {
            return (chunk, None);
        };
        add_to_counter(&self.counters.misses, 1);
        add_to_counter(&self.counters.fill_bytes, bytes as u64);
        (chunk, filled.unwritten_slot)
    }

    /// Stores verified bytes in the memory tier, falling back to the disk tier. Returns the pieces as the error if
    /// neither tier stores them. Blocks.
    pub(super) fn store_in_tiers(
        &self,
        name: ChunkName,
        pieces: Vec<Bytes>,
        keep: Keep,
    ) -> Result<Filled, Vec<Bytes>> {
        if let Some((slot, bytes)) = self.memory.store(name, &pieces) {
            let for_disk = match keep {
                Keep::Both => true,
                Keep::DiskOnRefetch => !self.pool.slot_table.insert_ghost_if_new(name),
                Keep::Memory => false,
            };
            if for_disk {
                self.pending_writes.lock().insert(name);
            }
            return Ok(Filled {
                bytes,
                pooled: true,
                unwritten_slot: for_disk.then_some(slot),
            });
        }
        if keep == Keep::Memory {
            return Err(pieces);
        }
        let stored = self.pool.store_and_pin(name, &pieces);
        let stored = stored.inspect_err(log_cache_write_failure).ok().flatten();
        Ok(Filled {
            bytes: stored.ok_or(pieces)?,
            pooled: true,
            unwritten_slot: None,
        })
    }

    /// Writes a memory slot to disk under a write permit. This runs after the fill has ended, so readers do not wait
    /// for it.
    pub(super) async fn write_behind(self: &Arc<Self>, slot: Arc<Slot>) {
        let cache = Arc::clone(self);
        let _permit = self.write_permits.acquire().await;
        // Ignore the result: the panic hook has already reported a panic in the task.
        drop(spawn_blocking(move || cache.write_to_disk(&slot)).await);
    }

    /// Copies a slot of the memory tier to the disk tier. Blocks.
    pub(super) fn write_to_disk(&self, slot: &Arc<Slot>) {
        match self.pool.copy_from_memory_tier(slot) {
            // The chunk was dropped from the cache during the write, so remove the new disk copy too.
            Ok(Some(copy)) if !self.memory.slot_table.is_current_chunk_slot(slot) => {
                self.pool.remove(&copy)
            }
            Ok(Some(_)) => {}
            Ok(None) => add_to_counter(&self.counters.unwritten, 1),
            Err(error) => {
                add_to_counter(&self.counters.unwritten, 1);
                log_cache_write_failure(&error);
            }
        }
        self.pending_writes.lock().remove(&slot.name());
    }
}

pub(super) fn log_cache_write_failure(error: &io::Error) {
    tracing::warn!(%error, "a chunk could not be written to the cache");
}
