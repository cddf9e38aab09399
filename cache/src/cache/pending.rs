//! Keeps the chunks of an upload in the disk tier, so that the image's first download is a hit.
//!
//! The chunks are written while the upload runs, but have no digest, so no reader can find them. They get their digests
//! from the manifest once the upload has been committed. If it fails, their slots become free again. Nothing here
//! waits for the disk: a chunk is skipped if the disk is busy or has no room.

use std::{
    mem, slice,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use glimpse_base::sparse::is_zero;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{Cache, tiers::log_cache_write_failure};
use crate::{
    eviction::Victims,
    manifest::Manifest,
    pool::UnnamedSlot,
    sync::{Mutex, spawn_blocking},
};

/// The chunks that one upload has written to the disk tier. They are discarded when the last reference is dropped,
/// unless [`PendingChunks::commit`] was called.
pub struct PendingChunks {
    cache: Arc<Cache>,
    /// Limits this upload's concurrent writes, each of which holds one of its buffers. Closed after a failed write.
    writes: Arc<Semaphore>,
    /// Each chunk's index in the image, its slot, and its share of the cache's limit on pending slots.
    written: Mutex<Vec<(u32, UnnamedSlot, OwnedSemaphorePermit)>>,
    manifest: OnceLock<Manifest>,
}

impl PendingChunks {
    /// Starts collecting the chunks of an upload. At most `max_writes` of them are being written at any time.
    pub fn new(cache: Arc<Cache>, max_writes: usize) -> Arc<Self> {
        Arc::new(Self {
            cache,
            writes: Arc::new(Semaphore::new(max_writes.min(Semaphore::MAX_PERMITS))),
            written: Mutex::default(),
            manifest: OnceLock::new(),
        })
    }

    /// Starts writing the image's whole chunk at `index` in the background, or skips it. Evicts only chunks that were
    /// read at most once.
    pub fn offer(self: &Arc<Self>, index: u32, chunk: Bytes) {
        let acquire = |permits: &Arc<Semaphore>| Arc::clone(permits).try_acquire_owned().ok();
        let (Some(own_write), Some(write), Some(slot_permit)) = (
            acquire(&self.writes),
            acquire(&self.cache.write_permits),
            acquire(&self.cache.pending_slots),
        ) else {
            return;
        };
        let pending = Arc::clone(self);
        // Detach the task. The panic hook reports a panic in it.
        drop(spawn_blocking(move || {
            let _permits = (own_write, write);
            if is_zero(&chunk) {
                return;
            }
            let pool = &pending.cache.pool;
            match pool.write_unpublished_chunk(slice::from_ref(&chunk), Victims::Cold) {
                Ok(Some(slot)) => pending.written.lock().push((index, slot, slot_permit)),
                Ok(None) => {}
                Err(error) => {
                    pending.writes.close();
                    log_cache_write_failure(&error);
                }
            }
        }));
    }

    /// Makes the written chunks readable. Those that are still being written follow when the last write ends.
    /// `manifest` must have been computed from the offered bytes, because the chunks count as verified against it.
    pub async fn commit(self: Arc<Self>, manifest: &Manifest) {
        self.manifest.get_or_init(|| manifest.clone());
        // Each chunk takes the slot table's lock, which adds up to too long for the async runtime. Ignore the result:
        // the panic hook has already reported a panic in the task.
        drop(spawn_blocking(move || self.publish_or_discard()).await);
    }

    /// Publishes the written chunks that the committed manifest lists, and frees the slots of all others.
    fn publish_or_discard(&self) {
        let written = mem::take(&mut *self.written.lock());
        for (index, slot, _slot_permit) in written {
            let manifest = self.manifest.get();
            let manifest =
                manifest.filter(|manifest| manifest.chunk_len(index) == slot.chunk_len());
            match manifest.and_then(|manifest| manifest.chunk(index).name()) {
                Some(name) => self.cache.pool.publish_chunk_as_unread(slot, name),
                None => self.cache.pool.discard_unnamed_slot(slot),
            }
        }
    }
}

impl Drop for PendingChunks {
    fn drop(&mut self) {
        self.publish_or_discard();
    }
}
