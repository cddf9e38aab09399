//! Reads small ranges of one image from the cache, for a client that asks for many. The manifest and the locations are
//! looked up once. Each range is still a [`ChunkBody`], so it is counted and read ahead like any other download.

use std::{future::poll_fn, net::IpAddr, ops::Range, pin::Pin, sync::Arc};

use bytes::Bytes;
use glimpse_cache::{CHUNK_SIZE, Cache, ChunkRef, Whereabouts, chunk_len, overlapping_chunks};
use glimpse_protocol::chunk_use::ChunkUse;
use glimpse_registry::{events::IMAGE_SEND, image::Image};
use http::HeaderValue;
use http_body::Body as _;

use super::{ChunkBody, QueuedChunk, locations::Locations};
use crate::{
    manifests::{LoadedManifest, pass_progress::ChunkDigests},
    plane::DataPlane,
    stores::read_limiter::{ReadPriority, Reader},
};

/// The longest range that [`CachedRanges`] reads. Such a range overlaps at most two chunks.
pub const MAX_RANGE_BYTES: u64 = CHUNK_SIZE as u64;

/// A chunk, and the tier that it came from unless it is all zeros.
type Hit = (Bytes, Option<Whereabouts>);

/// One client's access to the cached chunks of one image. Authorization is the caller's job.
pub struct CachedRanges {
    plane: Arc<DataPlane>,
    known: Arc<LoadedManifest>,
    locations: Arc<Locations>,
}

impl CachedRanges {
    /// Returns `None` if the image's manifest is not in memory, or if a trusted store may serve the image.
    pub fn new(
        plane: &Arc<DataPlane>,
        image: &Image,
        project: Option<&str>,
        client: IpAddr,
    ) -> Option<Self> {
        let known = plane.data.manifests.in_memory(image.manifest.as_ref()?)?;
        let mut stores = image
            .locations
            .iter()
            .filter_map(|at| plane.stores.get(&at.store));
        if stores.any(|store| store.trusted) {
            return None;
        }
        let reader = Reader {
            class: ReadPriority::Part,
            project: project.map(Arc::from),
            client: Some(client),
        };
        Some(Self {
            plane: Arc::clone(plane),
            known: known.ok()?,
            locations: Arc::new(Locations::of(image, &plane.stores, &[]).wanted_by(reader)),
        })
    }

    /// Returns the size of the image data in bytes.
    pub fn length(&self) -> u64 {
        self.known.manifest.length()
    }

    /// Returns the data's `ETag`.
    pub fn etag(&self) -> &HeaderValue {
        &self.known.etag
    }

    /// Returns the bytes of a non-empty range within the image, and records the download. The second piece is empty
    /// unless the range crosses into another chunk.
    ///
    /// Never waits. Returns `None` and records no download if the range is too long, a chunk is not ready in the cache,
    /// no download permit is free, or downloads must be reported as events.
    pub async fn read(&self, range: Range<u64>, chunks: &Arc<ChunkUse>) -> Option<[Bytes; 2]> {
        let plane = &self.plane;
        if range.end - range.start > MAX_RANGE_BYTES || plane.registry.records_event(IMAGE_SEND) {
            return None;
        }
        let project = self.locations.reader().project.as_deref();
        let slot = plane.download_slots.take(project).ok()?;
        let indexes = overlapping_chunks(&range);
        let hits = self.find_all(&indexes)?;
        let mut body = ChunkBody::from_plane(
            Arc::clone(plane),
            ChunkDigests::Known(Arc::clone(&self.known)),
            Arc::clone(&self.locations),
            Arc::clone(chunks),
            range,
            slot,
        )
        .of_part();
        for (index, (bytes, tier)) in indexes.zip(hits.into_iter().flatten()) {
            chunks.record_hit(index, tier);
            body.queue.push_back(QueuedChunk::Ready(bytes));
        }
        body.next = body.end;
        body.first().await.ok()?;
        let mut pieces = [Bytes::new(), Bytes::new()];
        for piece in &mut pieces {
            if !body.is_end_stream() {
                let frame = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await;
                *piece = frame?.ok()?.into_data().ok()?;
            }
        }
        body.is_end_stream().then_some(pieces)
    }

    /// Looks up one or two consecutive chunks.
    fn find_all(&self, indexes: &Range<u32>) -> Option<[Option<Hit>; 2]> {
        let (first, last) = (indexes.start, indexes.end.checked_sub(1)?);
        if first == last {
            return Some([Some(self.find(first)?), None]);
        }
        // A successful lookup counts as a cache hit, so make none if the second chunk is missing.
        if let ChunkRef::Data(name) = self.known.manifest.chunk(last)
            && self.plane.cache.count_held(&[name]) == 0
        {
            return None;
        }
        Some([Some(self.find(first)?), Some(self.find(last)?)])
    }

    fn find(&self, index: u32) -> Option<Hit> {
        match self.known.manifest.chunk(index) {
            ChunkRef::Zero => Some((Cache::zeros(chunk_len(self.length(), index) as usize), None)),
            ChunkRef::Data(name) => {
                let (bytes, tier) = self.plane.cache.get_from(name)?;
                Some((bytes, Some(tier)))
            }
        }
    }
}
