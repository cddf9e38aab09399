//! The steps of a [`super::ChunkBody`] that find a cached chunk, follow the client's read-ahead, and update the counters
//! and statistics.

use std::{ops::Range, sync::Arc};

use bytes::{Buf as _, Bytes};
use glimpse_cache::{Cache, ChunkRef, Error, LocalFile, ManifestName, Whereabouts, range_in_chunk};
use glimpse_protocol::chunk_use::ChunkUse;

use super::{reader::ImageReader, recents::RecentDownload, sequential::SequentialStream};
use crate::{manifests::LoadedManifest, plane::DataPlane};

/// Returns the chunk at `index` and records the hit, if the chunk is all zeros or ready in the cache or in `file`.
pub(super) fn read_cached_chunk(
    plane: &DataPlane,
    known: &LoadedManifest,
    file: Option<&Arc<LocalFile>>,
    index: u32,
    chunks: &ChunkUse,
) -> Option<Bytes> {
    let (bytes, tier) = match known.manifest.chunk(index) {
        ChunkRef::Zero => (Cache::zeros(known.manifest.chunk_len(index) as usize), None),
        // The cache comes first, because the end of a response must be copied from the file.
        ChunkRef::Data(name) => match plane.cache.get_from(name) {
            Some((bytes, tier)) => (bytes, Some(tier)),
            None => (
                plane.cache.get_local_file_chunk(file?, index)?,
                Some(Whereabouts::Disk),
            ),
        },
    };
    chunks.record_hit(index, tier);
    Some(bytes)
}

/// Returns the part of the chunk at `index` that is within `range`. Fails if there is none, or if the chunk's length is
/// not `expected_len`.
pub(super) fn trim_chunk_to_range(
    mut chunk: Bytes,
    index: u32,
    expected_len: u32,
    range: &Range<u64>,
) -> Result<Bytes, Error> {
    let part = range_in_chunk(range, index, chunk.len());
    if chunk.len() != expected_len as usize || part.is_empty() {
        return Err(Error::Damaged);
    }
    chunk.truncate(part.end);
    chunk.advance(part.start);
    Ok(chunk)
}

/// Returns the read-ahead state for a range request, and whether the range continues an earlier one. Returns `None` if
/// read-ahead does not carry over between this image's ranges.
pub(super) fn find_read_ahead_state<D>(
    reader: &ImageReader<D>,
    range: &Range<u64>,
) -> Option<(Arc<SequentialStream>, bool)> {
    let locations = &reader.locations;
    let carries_over = !locations.is_first_local() && reader.plane.config.cache.read_ahead > 0;
    let detector = &reader.plane.data.downloads.sequential_reads;
    carries_over.then(|| detector.of(locations.image, locations.reader.client, range))
}

/// Tells the cluster that a download has the bytes `after` left to send, instead of `before`.
pub(super) fn record_bytes_left(plane: &DataPlane, before: &Range<u64>, after: &Range<u64>) {
    if let Some(cluster) = &plane.cluster {
        let length = |range: &Range<u64>| range.end.saturating_sub(range.start);
        cluster.update_backlog(length(before), length(after));
    }
}

/// Records that a download has ended. It counts as a read of the image only if its response has started.
pub(super) fn record_download_end<D>(
    reader: &ImageReader<D>,
    manifest: Option<ManifestName>,
    chunks: &Arc<ChunkUse>,
    has_started: bool,
) {
    let plane = &reader.plane;
    let image = reader.locations.image;
    let now = plane.registry.clock();
    plane.data.downloads.recents.record(RecentDownload {
        image,
        at: now,
        chunks: Arc::clone(chunks),
    });
    if has_started {
        let cached = &plane.data.cached;
        cached.note_read(image, manifest, chunks.is_hit(), now);
    }
}
