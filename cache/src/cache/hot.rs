//! What memory gives out again and again is moved to the pages of the disk tier: the kernel sends those of a file on
//! a disk in large folios, at a fifth less than a copy of memory costs, and memory has room for others.
//! Where the kernel has no room for such pages the chunk comes back, to stay.

use std::{slice, sync::Arc};

use bytes::Bytes;

use super::{Cache, stats::count};
use crate::{chunk::ChunkName, pool::Slot, sync::spawn_blocking};

/// Reads of a chunk after which it is hot. To write it again costs as much as is gained by about so many, so that a
/// storm of a few dozen clients is not held up for it.
const HOT: u8 = 64;

impl Cache {
    /// The chunk from memory; `on_disk`: the slot of the disk tier that holds it too, if one does.
    pub(super) fn from_memory(
        self: &Arc<Self>,
        name: ChunkName,
        on_disk: Option<Arc<Slot>>,
    ) -> Option<Bytes> {
        let slot = self.memory.find(name)?;
        let bytes = self.memory.bytes(&slot)?;
        if let Some(on_disk) = on_disk.filter(|_| self.hot_on_disk)
            && slot.count_read(HOT)
        {
            self.move_to_disk(slot, on_disk);
        }
        Some(bytes)
    }

    /// In the background, and only where nothing else is to be written.
    fn move_to_disk(self: &Arc<Self>, slot: Arc<Slot>, on_disk: Arc<Slot>) {
        let Ok(permit) = Arc::clone(&self.write_permits).try_acquire_owned() else {
            // The next read tries again.
            return slot.set_reads(HOT - 1);
        };
        let cache = Arc::clone(self);
        // A panic there has been reported.
        drop(spawn_blocking(move || {
            let _permit = permit;
            // What is damaged is found here, and not written.
            let Some(bytes) = cache.memory.verify(&slot) else {
                tracing::error!(chunk = ?slot.name(), "a cached chunk was damaged in memory");
                return count(&cache.counters.corrupt_slots, 1);
            };
            // Anew, through the page cache: what is read into that comes in small folios.
            cache.pool.remove(&on_disk);
            match cache.pool.store(slot.name(), slice::from_ref(&bytes)) {
                // Forgotten meanwhile: there first, then here.
                Ok(Some(on_disk)) if !cache.memory.holds(&slot) => cache.pool.remove(&on_disk),
                Ok(Some(on_disk)) => {
                    on_disk.set_reads(HOT);
                    cache.memory.forget(slot.name());
                }
                Ok(None) | Err(_) => cache.write(&slot),
            }
        }));
    }

    /// Verifies a slot of the disk tier: its bytes if they are good. A hot one whose pages had left memory is kept
    /// there, locked, from now on. Blocks.
    pub(super) fn verify_on_disk(&self, slot: &Arc<Slot>) -> Option<Bytes> {
        let had_left = slot.is_hot(HOT) && !slot.is_in_memory();
        let bytes = self.pool.verify(slot)?;
        if had_left && let Some((kept, _)) = self.memory.store(slot.name(), slice::from_ref(&bytes))
        {
            kept.set_reads(HOT);
        }
        Some(bytes)
    }
}
