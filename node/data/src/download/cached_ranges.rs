//! Reads small ranges of one image from the cache, for a client that asks for many. The manifest and the locations are
//! looked up once. Each range is counted and read ahead like any other download (`accounting`).

use std::{
    net::IpAddr,
    ops::Range,
    sync::{Arc, Weak},
};

use bytes::Bytes;
use glimpse_cache::{CHUNK_SIZE, ChunkRef, LocalFile, overlapping_chunks};
use glimpse_protocol::chunk_use::ChunkUse;
use glimpse_registry::{events::IMAGE_SEND, image::Image};
use http::HeaderValue;

use super::{accounting, local_files, reader::ImageReader};
use crate::{
    manifests::LoadedManifest,
    plane::DataPlane,
    stores::read_limiter::{ReadPriority, Reader},
};

/// The longest range that [`CachedRanges`] reads. Such a range overlaps at most two chunks.
pub const MAX_RANGE_BYTES: u64 = CHUNK_SIZE as u64;

/// One client's access to the cached chunks of one image. Authorization is the caller's job.
pub struct CachedRanges {
    /// The reference is weak, so that an idle client does not keep the manifest beyond `cache.manifest_memory`.
    reader: ImageReader<Weak<LoadedManifest>>,
    /// The image's file, if it is served in place. An idle client does not keep it open.
    file: Option<Weak<LocalFile>>,
    length: u64,
}

impl CachedRanges {
    /// Returns `None` if the image's manifest is not in memory, if the data's `ETag` is not `etag`, or if a trusted
    /// store may serve the image.
    pub fn new(
        plane: &Arc<DataPlane>,
        image: &Image,
        etag: &HeaderValue,
        project: Option<&str>,
        client: IpAddr,
    ) -> Option<Self> {
        let known = plane
            .data
            .manifests
            .get_from_memory(image.manifest.as_ref()?)?
            .ok()?;
        let mut stores = image
            .locations
            .iter()
            .filter_map(|at| plane.stores.get(&at.store));
        if known.etag != *etag || stores.any(|store| store.trusted) {
            return None;
        }
        let reader = Reader {
            class: ReadPriority::Part,
            project: project.map(Arc::from),
            client: Some(client),
        };
        Some(Self {
            reader: ImageReader::new(plane, image, Arc::downgrade(&known), reader),
            file: None,
            length: known.manifest.length(),
        })
    }

    /// Lets [`Self::read`] copy short ranges from the store's file, if the image is served in place.
    #[doc(hidden)]
    pub fn with_local_file(mut self) -> Self {
        let known = self.reader.digests.upgrade();
        let file = known.and_then(|known| self.reader.find_local_file(&known));
        self.file = file.as_ref().map(Arc::downgrade);
        self
    }

    /// Returns the size of the image data in bytes.
    pub fn length(&self) -> u64 {
        self.length
    }

    /// Returns the bytes of a non-empty range within the image, and records the download. The second piece is empty
    /// unless the range crosses into another chunk.
    ///
    /// Never waits. Returns `None` and records no download if the range is too long, the manifest has left memory, a
    /// chunk is not ready in the cache, no download permit is free, or downloads must be reported as events.
    pub fn read(&self, range: &Range<u64>, chunks: &Arc<ChunkUse>) -> Option<[Bytes; 2]> {
        let reader = &self.reader;
        let plane = &reader.plane;
        let known = &reader.digests.upgrade()?;
        let project = reader.locations.reader().project.as_deref();
        // A body holds its permit until the connection has its last bytes. Here that is at once, so none is taken.
        if range.end - range.start > MAX_RANGE_BYTES
            || plane.registry.records_event(IMAGE_SEND)
            || !plane.download_slots.has_free(project)
        {
            return None;
        }
        let indexes = overlapping_chunks(range);
        let pieces = self.read_cached_chunk_parts(known, range, &indexes, chunks)?;
        let found = accounting::find_read_ahead_state(reader, range);
        let stream = found.as_ref().map(|(stream, _)| stream);
        accounting::record_range_request(chunks, stream);
        accounting::record_download_start(plane);
        if let Some((stream, true)) = &found {
            reader.read_ahead(stream, known, indexes.end, stream.window_size());
        }
        accounting::record_bytes_sent(plane, stream, pieces.iter().map(Bytes::len).sum());
        accounting::record_download_end(reader, Some(known.name), chunks, true);
        Some(pieces)
    }

    /// Counts an aborted download. Call this if the range from [`Self::read`] could not be sent.
    pub fn record_left(&self) {
        accounting::record_client_disconnect(&self.reader.plane);
    }

    /// Returns the parts of the one or two chunks at `indexes` that are within `range`.
    fn read_cached_chunk_parts(
        &self,
        known: &LoadedManifest,
        range: &Range<u64>,
        indexes: &Range<u32>,
        chunks: &ChunkUse,
    ) -> Option<[Bytes; 2]> {
        let manifest = &known.manifest;
        let may_copy = range.end - range.start <= local_files::MAX_COPY_BYTES as u64;
        let file = self
            .file
            .as_ref()
            .filter(|_| may_copy)
            .and_then(Weak::upgrade);

        let read = |index: u32| {
            let chunk = accounting::read_cached_chunk(
                &self.reader.plane,
                known,
                file.as_ref(),
                index,
                chunks,
            )?;
            let part =
                accounting::trim_chunk_to_range(chunk, index, manifest.chunk_len(index), range)
                    .ok()?;
            let Some(file) = file.as_ref().filter(|file| file.contains(&part)) else {
                return Some(part);
            };
            let cache = &self.reader.plane.cache;
            let copy = cache.copy_from_local_file(file, &part).ok()?;
            (!file.was_modified_since_open()).then_some(copy)
        };

        let (first, last) = (indexes.start, indexes.end.checked_sub(1)?);
        if first == last {
            return Some([read(first)?, Bytes::new()]);
        }
        // A successful lookup counts as a cache hit, so make none if the second chunk is missing. If that chunk only
        // needs verification, the usual handler counts the first chunk's hit again.
        if let ChunkRef::Data(name) = manifest.chunk(last)
            && !file
                .as_ref()
                .is_some_and(|file| file.chunk_passed_last_verification(last))
            && self.reader.plane.cache.count_held(&[name]) == 0
        {
            return None;
        }
        Some([read(first)?, read(last)?])
    }
}
