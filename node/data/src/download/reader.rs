//! The one way to read an image on a node. Downloads, peers, edges' batches, deltas and workers all use an
//! [`ImageReader`]. This module reads single chunks, and `streams` adds ranges and lists of chunks.

use std::{sync::Arc, time::Instant};

use bytes::Bytes;
use glimpse_cache::{ChunkName, ChunkRef, Error, Turn, chunk_offset};
use glimpse_model::image::Image;

use super::{sequential::SequentialStream, source::ChunkSource};
use crate::{
    manifests::{LoadedManifest, ManifestError, get_or_build},
    plane::DataPlane,
    stores::{locations::Locations, read_limiter::Reader},
};

/// Reads one image for one client, through the cache. Authorization is the caller's job.
///
/// `D` is how the reader knows the digests of the chunks. That is usually the manifest, but a download may get them
/// while they are computed, and a peer names the digest in each request.
#[derive(Clone)]
pub struct ImageReader<D = Arc<LoadedManifest>> {
    pub(super) plane: Arc<DataPlane>,
    /// The digests of the image's chunks.
    pub digests: D,
    /// The locations to read from, in order, and the client's priority.
    pub locations: Arc<Locations>,
}

impl<D> ImageReader<D> {
    /// Creates a reader for a caller that already has the image's digests.
    pub fn new(plane: &Arc<DataPlane>, image: &Image, digests: D, client: Reader) -> Self {
        Self {
            plane: Arc::clone(plane),
            digests,
            locations: Arc::new(Locations::of(image, &plane.stores, &[]).wanted_by(client)),
        }
    }

    /// Returns the source of a missing chunk, which in a cluster may get it from a peer.
    pub(super) fn chunk_source(&self, name: ChunkName, index: u32) -> ChunkSource {
        ChunkSource::from_plane(
            Arc::clone(&self.plane),
            Arc::clone(&self.locations),
            name,
            chunk_offset(index),
        )
    }

    /// Returns a source that never asks another node to read the chunk from its store.
    fn chunk_source_without_forwarding(&self, name: ChunkName, offset: u64) -> ChunkSource {
        let locations = Arc::clone(&self.locations);
        ChunkSource::for_peer(Arc::clone(&self.plane), locations, name, offset)
    }

    /// Reads a chunk that a peer has asked this node for.
    pub(crate) async fn read_chunk_for_peer(
        &self,
        name: ChunkName,
        offset: u64,
        len: u32,
    ) -> Result<Bytes, Error> {
        let source = Arc::new(self.chunk_source_without_forwarding(name, offset));

        // This node's own fetch may be waiting for the very peer that asks, so the peer must not wait for that fetch.
        if self.plane.data.sharing.may_be_waiting_for_peer(name) {
            return source.read_unverified(len).await.map_err(Error::Source);
        }
        let _waiting = self.plane.data.sharing.record_waiting_peer(name);
        let found = self.plane.cache.chunk(name, len, source, Turn::Due).await?;
        Ok(found.bytes)
    }

    /// Prefetches `count` chunks from index `first` on for a client that reads consecutive ranges. This happens in the
    /// background, at a lower priority than reads that clients are waiting for.
    pub(super) fn read_ahead(
        &self,
        stream: &Arc<SequentialStream>,
        loaded: &LoadedManifest,
        first: u32,
        count: usize,
    ) {
        let manifest = &loaded.manifest;
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        let end = first.saturating_add(count).min(manifest.chunk_count());
        let begin = first.max(stream.0.lock().prefetched_until);
        for index in begin..end {
            if let ChunkRef::Data(name) = manifest.chunk(index)
                && !self.plane.cache.is_cached_or_filling(name)
            {
                let limiter = self.locations.local_read_limiter();
                // If no prefetch permit is free, stop here. A later call fetches the remaining chunks.
                let Some(permit) = limiter.and_then(|limiter| limiter.try_prefetch_permit()) else {
                    return;
                };
                let source = Arc::new(self.chunk_source(name, index).into_prefetch());
                let len = manifest.chunk_len(index);
                let cache = Arc::clone(&self.plane.cache);
                let stream = Arc::clone(stream);
                glimpse_base::concurrency::spawn(async move {
                    let began = Instant::now();
                    // Errors are ignored; the client that needs the chunk fetches it again.
                    if cache.chunk(name, len, source, Turn::Ahead).await.is_ok() {
                        stream.record_fetch_time(began.elapsed());
                    }
                    drop(permit);
                });
            }
            let mut state = stream.0.lock();
            state.prefetched_until = state.prefetched_until.max(index + 1);
        }
    }

    /// Returns whether missing chunks may come from a peer's disk or from its earlier fetch.
    pub(super) fn follows_peers(&self) -> bool {
        let cluster = self.plane.cluster.as_ref();
        cluster.is_some_and(|cluster| self.locations.follows_peers(cluster))
    }
}

impl ImageReader {
    /// Loads the image's manifest, or computes it from the data, and returns a reader.
    pub async fn open(
        plane: &Arc<DataPlane>,
        image: &Arc<Image>,
        client: Reader,
    ) -> Result<Self, ManifestError> {
        let loaded = get_or_build(plane, image).await?;
        Ok(Self::new(plane, image, loaded, client))
    }

    /// Fetches the chunk `name` at `index` into the cache. If the first location is local, it only verifies the chunk
    /// there, because the cache would be no faster.
    pub async fn prefetch(&self, name: ChunkName, index: u32) -> anyhow::Result<()> {
        let source = self.chunk_source(name, index);
        let len = self.digests.manifest.chunk_len(index);
        if self.locations.is_first_local() {
            return source.verify(len).await.map_err(anyhow::Error::msg);
        }
        let cache = &self.plane.cache;
        cache
            .chunk(name, len, Arc::new(source), Turn::Ahead)
            .await?;
        Ok(())
    }

    /// Reads a chunk that is not all zeros. On a miss, it is neither verified nor added to the cache.
    pub async fn read_unverified(&self, index: u32) -> Option<Bytes> {
        let manifest = &self.digests.manifest;
        let name = manifest.chunk(index).name()?;
        if let Some(bytes) = self.plane.cache.get(name) {
            return Some(bytes);
        }

        let source = self.chunk_source_without_forwarding(name, chunk_offset(index));
        source.read_unverified(manifest.chunk_len(index)).await.ok()
    }
}
