//! Reads the chunks of a [`LocalFile`] without storing them, and counts those reads like any others.
//!
//! The process must not read the returned bytes. It may only pass them to a system call, or look up their file in
//! [`Cache::mappings`].

use std::{io, path::Path, sync::Arc};

use bytes::Bytes;

use super::{Cache, Source, Work, stats::add_to_counter};
use crate::{
    chunk::ChunkName,
    pool::LocalFile,
    read::{Cause, Found},
    sync::spawn_blocking,
};

impl Cache {
    /// Opens an image file of `length` bytes on the disk tier's file system. Blocks.
    #[doc(hidden)]
    pub fn open_local_image_file(&self, path: &Path, length: u64) -> io::Result<LocalFile> {
        LocalFile::open(path, length, &self.pool)
    }

    /// Returns the chunk at `index` without waiting, if it is resident in memory and recently verified.
    #[doc(hidden)]
    pub fn get_local_file_chunk(&self, file: &Arc<LocalFile>, index: u32) -> Option<Bytes> {
        let bytes = file.get(index)?;
        add_to_counter(&self.counters.hits, 1);
        Some(bytes)
    }

    /// Verifies the chunk at `index` under a permit from `source`. Returns `None` if the chunk is unreadable or does not
    /// match `name`. Other readers of the chunk wait for this future, so the caller must keep polling it.
    #[doc(hidden)]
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
