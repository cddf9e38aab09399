//! Moves frequently read (hot) chunks from the memory tier to the disk tier's page cache.
//!
//! The kernel sends a disk file's pages in large folios, which costs a fifth less than copying from memory, and the
//! move frees a memory slot. If the kernel evicts the pages of a hot chunk, the chunk is copied to the memory tier and
//! is not moved again. That also applies to the chunks of large images, which start in the page cache (`large`).

use std::{slice, sync::Arc};

use bytes::Bytes;

use super::{Cache, stats::add_to_counter};
use crate::{chunk::ChunkName, pool::Slot, sync::spawn_blocking};

/// Number of reads after which a chunk is "hot" and moves to the disk tier's page cache. The move costs about as much
/// as `sendfile` saves on this many reads, so it is not worthwhile for a burst of a few dozen clients.
pub(super) const HOT_READ_THRESHOLD: u8 = 64;

impl Cache {
    /// Returns the chunk from the memory tier, and starts moving it to disk if it has become hot. `on_disk` is the disk
    /// tier's slot for the same chunk, if any.
    pub(super) fn read_from_memory(
        self: &Arc<Self>,
        name: ChunkName,
        on_disk: Option<Arc<Slot>>,
    ) -> Option<Bytes> {
        let slot = self.memory.slot_table.find(name)?;
        let bytes = self.memory.slot_table.verified_bytes(&slot)?;
        if let Some(on_disk) = on_disk
            && self.hot_on_disk
            && slot.count_read(HOT_READ_THRESHOLD)
        {
            self.move_hot_chunk_to_disk(slot, on_disk);
        }
        Some(bytes)
    }

    /// Moves a hot chunk to the disk tier in the background, but only if a write permit is free.
    fn move_hot_chunk_to_disk(self: &Arc<Self>, slot: Arc<Slot>, on_disk: Arc<Slot>) {
        let Ok(permit) = Arc::clone(&self.write_permits).try_acquire_owned() else {
            // Set the count just below the threshold, so that the next read tries the move again.
            return slot.set_reads(HOT_READ_THRESHOLD - 1);
        };
        let cache = Arc::clone(self);
        // Detach the task. The panic hook reports a panic in it.
        drop(spawn_blocking(move || {
            let _permit = permit;
            // Verify first, so that corrupt data is never written.
            let Some(bytes) = cache.memory.verify(&slot) else {
                tracing::error!(chunk = ?slot.name(), "a cached chunk was damaged in memory");
                return add_to_counter(&cache.counters.corrupt_slots, 1);
            };
            // Rewrite the chunk through the page cache. Merely reading it in would give small folios.
            cache.pool.remove(&on_disk);
            match cache.pool.store(slot.name(), slice::from_ref(&bytes)) {
                // The chunk was dropped from the cache during the write, so remove the new disk copy too.
                Ok(Some(on_disk)) if !cache.memory.slot_table.is_current_chunk_slot(&slot) => {
                    cache.pool.remove(&on_disk)
                }
                Ok(Some(on_disk)) => {
                    on_disk.set_reads(HOT_READ_THRESHOLD);
                    cache.memory.forget(slot.name());
                }
                Ok(None) | Err(_) => cache.write_to_disk(&slot),
            }
        }));
    }

    /// Verifies a slot of the disk tier and returns its bytes if they are intact. A hot chunk whose pages had left
    /// memory is copied back to the memory tier, where its pages are locked. Blocks.
    pub(super) fn verify_on_disk(&self, slot: &Arc<Slot>) -> Option<Bytes> {
        let had_left = slot.is_hot(HOT_READ_THRESHOLD) && !slot.is_in_memory();
        let bytes = self.pool.verify(slot)?;
        if had_left && let Some((kept, _)) = self.memory.store(slot.name(), slice::from_ref(&bytes))
        {
            kept.set_reads(HOT_READ_THRESHOLD);
        }
        Some(bytes)
    }
}
