//! Reads the chunks of a [`LocalFile`] and counts those reads like any others. Only chunks that are often copied are
//! stored.
//!
//! The process must not read the returned bytes. It may only pass them to a system call, or look up their file in
//! [`Cache::mappings`].

use std::{io, path::Path, sync::Arc};

use bytes::Bytes;

use super::{Cache, Source, Work, stats::add_to_counter, tiers::log_cache_write_failure};
use crate::{
    chunk::{ChunkName, chunk_index, chunk_len, chunk_offset},
    eviction::Victims,
    pool::LocalFile,
    read::{Cause, Found},
    sync::spawn_blocking,
};

impl Cache {
    /// Opens an image file of `length` bytes on the disk tier's file system. Blocks.
    pub fn open_local_image_file(&self, path: &Path, length: u64) -> io::Result<LocalFile> {
        LocalFile::open(path, length, &self.pool)
    }

    /// Returns the chunk at `index` without waiting, if it is resident in memory and recently verified.
    pub fn get_local_file_chunk(&self, file: &Arc<LocalFile>, index: u32) -> Option<Bytes> {
        let bytes = file.get(index)?;
        add_to_counter(&self.counters.hits, 1);
        Some(bytes)
    }

    /// Returns the content of `part`, a slice of one of the file's chunks, in memory that no change of the file affects.
    /// Its pages were recently verified, so the read does not wait for the disk.
    pub fn copy_from_local_file(
        self: &Arc<Self>,
        file: &Arc<LocalFile>,
        part: &[u8],
    ) -> io::Result<Bytes> {
        let offset = file.offset_of(part).ok_or(io::ErrorKind::InvalidInput)?;
        let index = chunk_index(offset);

        // The chunk may have moved to the disk tier since the caller got the slice, and then its pages are gone.
        if let Some(chunk) = file
            .name_if_invalidated(index)
            .and_then(|name| self.get(name))
        {
            let start = (offset - chunk_offset(index)) as usize;
            let part = chunk.get(start..start + part.len());
            return Ok(chunk.slice_ref(part.ok_or(io::ErrorKind::InvalidInput)?));
        }

        // Read first, because storing the chunk drops its pages.
        let copy = file.read(offset, part.len())?;

        if self.pool.supports_sendfile()
            && let Some(name) = file.count_copy(offset, part.len())
            && let Ok(permit) = Arc::clone(&self.write_permits).try_acquire_owned()
        {
            let cache = Arc::clone(self);
            let file = Arc::clone(file);
            // Detach the task. The panic hook reports a panic in it.
            drop(spawn_blocking(move || {
                let _permit = permit;
                cache.move_local_file_chunk(&file, index, name);
            }));
        }
        Ok(copy)
    }

    /// Stores a chunk of the file in the disk tier, and frees its memory in the file. Blocks.
    pub(crate) fn move_local_file_chunk(&self, file: &LocalFile, index: u32, name: ChunkName) {
        self.store_local_file_chunk(file, index, name);

        // Otherwise the image would be in memory twice. The next chunks can also reuse these pages, which in a virtual
        // machine cost far less than new ones.
        let slots = &self.pool.slot_table;
        file.drop_pages_if_cached(index, |name| {
            let slot = slots.find(name);
            slot.is_some_and(|slot| slots.verified_bytes(&slot).is_some())
        });
    }

    /// Makes a chunk of the file ready in the disk tier. This only saves CPU time, so it evicts nothing. Blocks.
    fn store_local_file_chunk(&self, file: &LocalFile, index: u32, name: ChunkName) {
        if let Some(slot) = self.pool.slot_table.find(name) {
            if self.pool.verify(&slot).is_none() {
                add_to_counter(&self.counters.corrupt_slots, 1);
            }
            return;
        }

        // A download that reaches a damaged chunk reports it.
        let len = chunk_len(file.length(), index) as usize;
        if self.pool.has_room()
            && let Ok(pieces) = file.read(chunk_offset(index), len).map(|bytes| [bytes])
            && ChunkName::of(&pieces) == name
        {
            match self.pool.write_unpublished_chunk(&pieces, Victims::None) {
                Ok(Some(slot)) => drop(self.pool.publish_chunk(slot, name)),
                Ok(None) => {}
                Err(error) => log_cache_write_failure(&error),
            }
        }
    }

    /// Verifies the chunk at `index` under a permit from `source`. Returns `None` if the chunk is unreadable or does not
    /// match `name`. Other readers of the chunk wait for this future, so the caller must keep polling it.
    pub async fn verify_local_file_chunk(
        &self,
        file: &Arc<LocalFile>,
        index: u32,
        name: ChunkName,
        source: &impl Source,
    ) -> Option<Found> {
        let found = |bytes, cause| Found {
            bytes,
            cause,
            pooled: true,
        };
        let _verifying = file.lock_chunk(index).await?;
        if let Some(bytes) = file.get(index) {
            add_to_counter(&self.counters.shared_fills, 1);
            return Some(found(bytes, Cause::Shared));
        }
        let is_repeated = file.chunk_passed_last_verification(index);
        let permit = source.permit(Work::Check).await;
        let shared = Arc::clone(file);
        let verified = spawn_blocking(move || {
            let _permit = permit;
            shared.verify(index, name)
        });
        let bytes = verified.await.ok()??;
        if is_repeated {
            add_to_counter(&self.counters.checks, 1);
            add_to_counter(&self.counters.hits, 1);
            return Some(found(bytes, Cause::Check));
        }
        add_to_counter(&self.counters.misses, 1);
        add_to_counter(&self.counters.fill_bytes, bytes.len() as u64);
        Some(found(bytes, Cause::Absent))
    }
}
