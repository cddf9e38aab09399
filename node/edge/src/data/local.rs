//! Finds and reads the chunks that this host has, in the chunk cache or in an [image's file](super::files). Both count
//! as cached.

use std::sync::Arc;

use bytes::Bytes;
use glimpse_cache::{ChunkName, ChunkRef, Source, Turn};

use super::{EdgePlane, Image};

/// The digests of a large image would take much memory if they were all looked up together.
const BATCH_SIZE: usize = 1024;

impl EdgePlane {
    /// Returns true if the whole image can be expected to stay in the cache for a while, which means that it needs at
    /// most half the cache.
    pub(crate) fn fits_in_cache(&self, image: &Image) -> bool {
        image.size() <= self.config.cache.size / 2
    }

    /// Counts how many of these chunks are cached or all zeros, and so need no network access.
    pub(crate) fn count_cached_chunks(
        &self,
        image: &Image,
        indexes: impl Iterator<Item = u32>,
    ) -> usize {
        let mut count = 0;
        let mut names = smallvec::SmallVec::<_, 2>::new();
        for chunk in indexes.filter_map(|index| image.known_chunk_entry(index)) {
            match chunk {
                ChunkRef::Data(name) if !self.files.has(name) => names.push(name),
                ChunkRef::Data(_) | ChunkRef::Zero => count += 1,
            }
            if names.len() == BATCH_SIZE {
                count += self.cache.count_held(&names);
                names.clear();
            }
        }
        count + self.cache.count_held(&names)
    }

    /// Returns true if the chunk at `index` is cached or all zeros.
    pub fn is_cached(&self, image: &Image, index: u32) -> bool {
        self.count_cached_chunks(image, index..index + 1) == 1
    }

    /// Returns true if the chunk cache itself has all of an image's data. Another image's file may go at any time.
    pub fn is_wholly_in_chunk_cache(&self, image: &Image) -> bool {
        image.data_chunks().chunks().all(|index| {
            let digest = image.chunk_digest(index);
            digest.is_some_and(|digest| self.cache.count_held(&[digest]) == 1)
        })
    }

    /// Returns true if the chunk with this digest is cached.
    pub(crate) fn has_chunk(&self, name: ChunkName) -> bool {
        self.cache.count_held(&[name]) == 1 || self.files.has(name)
    }

    /// Returns true if the chunk with this digest is cached, or is being fetched.
    pub(super) fn has_or_is_fetching(&self, name: ChunkName) -> bool {
        // The files come last, because a fetch writes to its file before it ends.
        self.cache.is_cached_or_filling(name) || self.files.has(name)
    }

    /// Reads and verifies a chunk if it is cached. Never fetches it.
    pub(crate) async fn cached_chunk(&self, name: ChunkName, len: u32) -> Option<Bytes> {
        if self.cache.count_held(&[name]) == 1
            && let Some(chunk) = self.read_or_join(name, len).await
        {
            return Some(chunk);
        }
        let chunk = self.files.read(name).await?;
        (chunk.len() == len as usize).then_some(chunk)
    }

    /// Waits for the fetch of a chunk, if one is running, and returns the chunk.
    pub(crate) async fn wait_for_fill(&self, name: ChunkName, len: u32) -> Option<Bytes> {
        if self.cache.count_held(&[name]) == 0 && self.cache.is_cached_or_filling(name) {
            return self.read_or_join(name, len).await;
        }
        None
    }

    async fn read_or_join(&self, name: ChunkName, len: u32) -> Option<Bytes> {
        let found = self.cache.chunk(name, len, Arc::new(NoSource), Turn::Due);
        found.await.ok().map(|found| found.bytes)
    }
}

/// A chunk source that always fails.
struct NoSource;

impl Source for NoSource {
    async fn read(&self, _: u32) -> Result<Vec<Bytes>, String> {
        Err("the chunk is not cached".to_owned())
    }
}
