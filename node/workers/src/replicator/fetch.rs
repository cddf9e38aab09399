//! Reassembles an image chunk by chunk, taking each chunk from any copy or cache that has it intact.
//!
//! A healthy copy can therefore be built even if every existing copy is corrupt, as long as they are corrupt in
//! different chunks.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream::FuturesOrdered};
use glimpse_cache::{CHUNK_SIZE, Cache, ChunkRef, Manifest};
use glimpse_model::image::Location;
use glimpse_store::{Store, Write};

use super::execute::{JobExecution, ReplicationError};
use crate::{copies::copy_verifier::ChunkReader, framework::cpu_throttle};

/// Maximum number of concurrent chunk reads.
const MAX_CONCURRENT_READS: usize = 4;

/// A copy, and the store through which it is read.
type CopySource = (Location, Arc<dyn Store>);

/// The sources from which an image's chunks are read.
struct ChunkSources<'a> {
    execution: &'a JobExecution,
    manifest: Manifest,
    copies: Vec<CopySource>,
    /// Index of the copy that supplied the last chunk. That copy is tried first for the next chunk.
    last: AtomicUsize,
}

impl JobExecution {
    /// Returns the image's reachable copies, with healthy before defective and then local before remote.
    pub(super) fn reachable_copies(&self) -> Vec<CopySource> {
        self.filter_reachable_copies(self.image.copies().chain(self.unrecorded_object.clone()))
    }

    fn filter_reachable_copies(
        &self,
        copies: impl IntoIterator<Item = Location>,
    ) -> Vec<CopySource> {
        let roster = &self.roster;
        let mut sources = Vec::new();
        for copy in copies {
            let copy = self.restrict_location_to_its_node(copy);
            let is_away = copy.is_exact() && !copy.holder().is_some_and(|node| roster.is_up(node));
            if let Some(named) = self.storage.stores.for_location(self.image.id, &copy)
                && !is_away
                && named.health.check().is_ok()
            {
                let store = named.driver_for(&copy);
                sources.push((copy, store));
            }
        }
        sources.sort_by_key(|(copy, _)| (copy.defect().is_some(), !roster.is_me(copy.holder())));
        sources
    }

    async fn sources_without_spool(&self) -> Result<ChunkSources<'_>, ReplicationError> {
        let manifest = self.storage.machine.manifest(&self.image).await?;
        Ok(ChunkSources {
            execution: self,
            manifest,
            copies: self.reachable_copies(),
            last: AtomicUsize::new(0),
        })
    }

    /// Verifies that every chunk of the image can be read from a stored copy or a cache, without using the spool.
    pub(super) async fn verify_all_chunks_are_readable(&self) -> Result<(), ReplicationError> {
        let sources = self.sources_without_spool().await?;
        for index in 0..sources.manifest.chunk_count() {
            sources.read_verified_chunk(index).await?;
            let length = sources.manifest.chunk_len(index);
            self.meter.end_step_with_bytes(length.into()).await;
        }
        Ok(())
    }

    /// Writes the image to `store` under its key, and returns the URL.
    pub(super) async fn copy_image_to_store(
        &self,
        store: &dyn Store,
    ) -> Result<String, ReplicationError> {
        let mut sources = self.sources_without_spool().await?;
        if let Ok(Some((spool, copies))) = self.storage.locate_in_spool(self.image.id).await {
            let copies = copies.into_iter().map(|copy| (copy, Arc::clone(&spool)));
            sources.copies.extend(copies);
        }
        // The reaper keeps a removed copy while no other is whole, because it may have the last intact chunks.
        let registry = &self.storage.registry;
        let removed = registry
            .read_local()
            .copies_pending_deletion(self.image.id)?;
        sources.copies.extend(self.filter_reachable_copies(removed));
        let key = self.image.id.to_string();
        let size = sources.manifest.length();
        let mut writer = store.put(&key, Some(size)).await?;
        match sources.write_to(writer.as_mut()).await {
            Ok(()) => Ok(writer.finish().await?.url),
            Err(failure) => {
                // Ignore a failed abort. The next attempt discards the unfinished upload before it writes.
                drop(writer.abort().await);
                Err(failure)
            }
        }
    }
}

impl ChunkSources<'_> {
    async fn write_to(&self, writer: &mut dyn Write) -> Result<(), ReplicationError> {
        let mut left = 0..self.manifest.chunk_count();
        while !left.is_empty() {
            let slice = cpu_throttle::throttled_read_size(
                self.execution.storage.config.replicator.read_size,
            );
            let slice = usize::try_from(slice.div_ceil(CHUNK_SIZE.into())).unwrap_or(usize::MAX);
            // Finish all reads of this batch of chunks before ending the step, because the job may be suspended for a
            // long time between steps.
            let mut indexes = left.by_ref().take(slice);
            let mut bytes = 0;
            let mut reads = FuturesOrdered::new();
            loop {
                while reads.len() < MAX_CONCURRENT_READS
                    && let Some(index) = indexes.next()
                {
                    reads.push_back(self.read_verified_chunk(index));
                }
                let Some(chunk) = reads.next().await else {
                    break;
                };
                for piece in chunk? {
                    bytes += piece.len() as u64;
                    writer.write(piece).await?;
                }
            }
            self.execution.meter.end_step_with_bytes(bytes).await;
        }
        Ok(())
    }

    async fn read_verified_chunk(&self, index: u32) -> Result<Vec<Bytes>, ReplicationError> {
        let wanted = self.manifest.chunk(index);
        let length = self.manifest.chunk_len(index);
        let ChunkRef::Data(name) = wanted else {
            return Ok(vec![Cache::zeros(length as usize)]);
        };
        let offset = u64::from(index) * u64::from(CHUNK_SIZE);
        let storage = &self.execution.storage;
        let end = offset + u64::from(length);
        let first = self.last.load(Relaxed);
        let count = self.copies.len();
        for at in (first..first + count).map(|at| at % count) {
            let (copy, store) = &self.copies[at];
            let _permit = storage.acquire_read_permit(copy).await;
            if let Ok(pieces) = store.get(&copy.url, offset..end).await
                && let Ok((chunk, _)) = ChunkReader::new(pieces).next_chunk().await
                && self.matches_digest(wanted, &chunk).await?
            {
                self.last.store(at, Relaxed);
                return Ok(chunk);
            }
        }
        let members = self.execution.roster.members.iter();
        let present = members.filter(|one| !one.is_down);
        let nodes: Vec<u64> = present.map(|one| one.raft_id).collect();
        match storage.machine.cached_chunk(name, length, &nodes).await {
            Some(chunk) if self.matches_digest(wanted, &chunk).await? => Ok(chunk),
            Some(_) | None => Err(ReplicationError::NoSource(offset)),
        }
    }

    async fn matches_digest(
        &self,
        wanted: ChunkRef,
        chunk: &[Bytes],
    ) -> Result<bool, ReplicationError> {
        let machine = &self.execution.storage.machine;
        let has_bytes = chunk.iter().any(|piece| !piece.is_empty());
        Ok(has_bytes && machine.chunk_digest(chunk.to_vec()).await? == wanted)
    }
}
