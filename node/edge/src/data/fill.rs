//! Gets a chunk that the chunk cache has missed, and decides where it is kept.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use glimpse_base::trace::TraceContext;
use glimpse_cache::{ChunkName, Damage, FillError, Keep, Permit, Source, Work};
use parking_lot::Mutex;

use super::Reader;
use crate::upstream::{LinkPermit, Priority};

/// A chunk from another edge or from the upstream.
pub(super) struct FetchedChunk {
    pub(super) bytes: Bytes,
    /// The digest that the bytes have been found to match, if they have been hashed.
    pub(super) digest: Option<ChunkName>,
}

/// Gets one chunk for the cache after a miss: from a file on this host, from another edge or from the upstream.
pub(super) struct ChunkFill {
    reader: Reader,
    index: u32,
    digest: ChunkName,
    permit: Mutex<Option<LinkPermit>>,
    tries_peers: AtomicBool,
    /// What is known about the bytes of the latest read.
    is_verified: AtomicBool,
    is_from_file: AtomicBool,
    /// The trace of the request that missed the chunk. The cache runs the fill in another task.
    trace: TraceContext,
}

impl ChunkFill {
    pub(super) fn new(
        reader: &Reader,
        index: u32,
        digest: ChunkName,
        permit: Option<LinkPermit>,
    ) -> Arc<Self> {
        Arc::new(Self {
            reader: reader.clone(),
            index,
            digest,
            permit: Mutex::new(permit),
            // If the image has ever failed verification, skip the other edges, which may still have the corrupt data.
            tries_peers: AtomicBool::new(reader.image.mismatches == 0),
            is_verified: AtomicBool::new(false),
            is_from_file: AtomicBool::new(false),
            trace: TraceContext::current(),
        })
    }
}

impl Source for ChunkFill {
    /// Grants reads without taking one of the cache's permits, because `Link` already limits fetches. Two edges that
    /// wait for each other's chunks could otherwise use up all of those permits.
    async fn permit(&self, work: Work) -> Option<Permit> {
        (work == Work::Read).then(|| Box::new(()) as Permit)
    }

    fn keep(&self) -> Keep {
        // A prefetch is meant to fill the cache, and the file may be evicted at any time.
        let reader = &self.reader;
        let is_prefetch = reader.priority == Priority::Prefetch
            && !reader.for_peer
            && reader.destination.is_none();
        if self.is_from_file.load(Ordering::Relaxed) && !is_prefetch {
            Keep::Memory
        } else {
            Keep::Both
        }
    }

    fn is_large(&self) -> bool {
        let reader = &self.reader;
        reader.destination.is_none()
            && reader.image.size() > reader.plane.config.cache.large_image_size
    }

    fn has_verified(&self) -> bool {
        self.is_verified.load(Ordering::Relaxed)
    }

    fn store(&self, pieces: &[Bytes]) -> Option<Bytes> {
        let (Some(destination), [chunk]) = (&self.reader.destination, pieces) else {
            return None;
        };
        destination.file.write(self.index, chunk).ok()?;
        Some(chunk.clone())
    }

    async fn read(&self, len: u32) -> Result<Vec<Bytes>, String> {
        self.read_typed(len)
            .await
            .map_err(|error| error.to_string())
    }

    async fn read_typed(&self, _: u32) -> Result<Vec<Bytes>, FillError> {
        let permit = self.permit.lock().take();
        let in_file = self.reader.plane.files.read(self.digest).await;
        self.is_from_file
            .store(in_file.is_some(), Ordering::Relaxed);
        if let Some(chunk) = in_file {
            self.is_verified.store(true, Ordering::Relaxed);
            return Ok(vec![chunk]);
        }

        let tries_peers = self.tries_peers.load(Ordering::Relaxed);
        let fetch = pin!(
            self.reader
                .fetch_chunk_traced(self.index, permit, tries_peers)
        );
        let fetched = self.trace.clone().scope(fetch).await;
        let fetched = fetched.map_err(|failure| FillError::Source(Arc::new(failure)))?;
        let is_verified = fetched.digest == Some(self.digest);
        self.is_verified.store(is_verified, Ordering::Relaxed);
        Ok(vec![fetched.bytes])
    }

    fn damaged(&self, damage: Damage) {
        tracing::warn!(image.id = %self.reader.image.id, chunk = self.index, ?damage, "chunk digest mismatch");
        if damage == Damage::Source {
            self.tries_peers.store(false, Ordering::Relaxed);
        }
    }
}
