//! Reads a sequence of chunks in order. From the first chunk that is not immediately available, the following chunks
//! are prefetched concurrently, and requested in batches where the upstream allows that.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::task::JoinSet;

use super::{Reader, batches::Batcher};
use crate::{error::EdgeError, upstream::Priority};

/// A sequential read of chunks with read-ahead. Dropping it cancels the read-ahead tasks.
pub struct ChunkStream {
    reader: Reader,
    rest: Box<dyn Iterator<Item = u32> + Send>,
    /// The indexes of the chunks being read ahead, each with whether it was already cached before the read-ahead.
    upcoming: VecDeque<(u32, bool)>,
    prefetches: JoinSet<()>,
    /// `None` for a boot's read, which is waiting for all of its chunks.
    batcher: Option<Arc<Batcher>>,
}

/// One chunk returned by a sequential read.
pub struct Chunk {
    pub(crate) index: u32,
    pub bytes: Bytes,
    pub(crate) was_cached: bool,
}

impl ChunkStream {
    /// Returns a stream of the chunks with these indexes, in that order.
    pub fn new(
        reader: Reader,
        indexes: impl IntoIterator<Item = u32, IntoIter: Send + 'static>,
    ) -> Self {
        Self {
            batcher: (reader.priority != Priority::Boot).then(Arc::default),
            reader,
            rest: Box::new(indexes.into_iter()),
            upcoming: VecDeque::new(),
            prefetches: JoinSet::new(),
        }
    }

    /// Returns the next chunk. If the link fails, retries for up to `edge.link.retry_timeout`.
    pub async fn next(&mut self) -> Result<Option<Chunk>, EdgeError> {
        self.next_with_retry_timeout(self.reader.plane.config.edge.link.retry_timeout)
            .await
    }

    /// Returns the next chunk. If the link fails, retries for up to `retry_timeout`.
    pub(crate) async fn next_with_retry_timeout(
        &mut self,
        retry_timeout: Duration,
    ) -> Result<Option<Chunk>, EdgeError> {
        let (index, was_cached) = match self.upcoming.pop_front() {
            Some(next) => next,
            None => {
                let Some(index) = self.rest.next() else {
                    return Ok(None);
                };
                if let Some(bytes) = self.reader.chunk_if_ready(index) {
                    return Ok(Some(Chunk {
                        index,
                        bytes,
                        was_cached: true,
                    }));
                }
                (index, self.reader.is_cached(index))
            }
        };
        let reader = self.reader.clone();
        // Poll the needed chunk first, so that it gets a permit to fetch from the upstream before the prefetches do.
        let (bytes, ()) = tokio::join!(biased; reader.read_chunk_with_retries(index, retry_timeout), async { self.start_read_ahead() });
        Ok(Some(Chunk {
            index,
            bytes: bytes?,
            was_cached,
        }))
    }

    fn start_read_ahead(&mut self) {
        while self.prefetches.try_join_next().is_some() {}
        let config = &self.reader.plane.config;
        // Limit the depth by the cache size, so that prefetched chunks are not evicted before they are needed.
        let cache_limit = (config.cache.size >> 23) as usize;
        let depth = config.edge.link.max_parallel.min(cache_limit);
        let missing = depth.saturating_sub(self.upcoming.len());
        for index in self.rest.by_ref().take(missing) {
            let is_ready = self.reader.chunk_if_ready(index).is_some();
            let was_cached = is_ready || self.reader.is_cached(index);
            self.upcoming.push_back((index, was_cached));
            if !is_ready {
                let reader = Reader {
                    batcher: self.batcher.clone(),
                    ..self.reader.clone()
                };
                // Only fill the cache. Keeping the bytes would pin the chunk until a slow client gets to it.
                self.prefetches
                    .spawn(glimpse_base::trace::propagate(async move {
                        drop(reader.read_chunk_once(index).await)
                    }));
            }
        }
    }
}
