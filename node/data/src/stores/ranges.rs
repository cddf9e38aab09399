//! Reads a whole object as several concurrent range requests and yields the bytes in order.
//!
//! This is faster because one connection is often slower than the server, and each request has to wait for its
//! response. A store whose requests are expensive gets a single request instead. The holes of an RBD image are not
//! read at all: the snapshot of a server's disk often consists of little else.

use std::ops::Range;

use bytes::Bytes;
use futures_util::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use glimpse_base::sparse::zeros;
use glimpse_cache::{ChunkBuffer, chunk_len, chunk_offset};
use glimpse_store::StoreError;

use super::locations::{Locations, ReadLocation};

/// Number of one-chunk ranges read concurrently. More would use more memory for every image being read.
const MAX_CONCURRENT_RANGES: usize = 8;

/// Number of chunks that one query for holes covers. It bounds the query's time and the size of its result.
const CHUNKS_PER_QUERY: u32 = 256;

/// A chunk of the object that is being read.
struct PlannedChunk {
    index: u32,
    len: u32,
    is_hole: bool,
}

/// Streams the `length` bytes of the object at `location`. `tag` is the store's version tag of the object, and a
/// range with another tag fails. Otherwise parts of a changed object, or of differing copies, could combine into data
/// that never existed.
pub(crate) fn read_object_in_parallel_ranges<'a>(
    locations: &'a Locations,
    location: &'a ReadLocation,
    length: u64,
    tag: &'a str,
) -> BoxStream<'a, Result<Bytes, StoreError>> {
    if location.store.capabilities().long_ranges {
        let all = location.store.get_part(&location.url, 0..length, tag);
        return stream::once(all).try_flatten().boxed();
    }
    let starts = (0..=u32::MAX).step_by(CHUNKS_PER_QUERY as usize);
    let starts = stream::iter(starts.take_while(move |first| chunk_offset(*first) < length));
    let chunks = starts
        .then(move |first| plan_chunks(location, length, first, tag))
        .flat_map(stream::iter);
    let read = chunks.map(move |chunk| read_chunk_from_location(locations, location, chunk, tag));
    let pieces = read.buffered(MAX_CONCURRENT_RANGES).map(|read| match read {
        Ok(pieces) => stream::iter(pieces.into_iter().map(Ok)).boxed(),
        Err(error) => stream::iter([Err(error)]).boxed(),
    });
    pieces.flatten().boxed()
}

/// Returns up to [`CHUNKS_PER_QUERY`] chunks, starting at `first`, and finds out which of them are holes.
async fn plan_chunks(
    location: &ReadLocation,
    length: u64,
    first: u32,
    tag: &str,
) -> Vec<PlannedChunk> {
    let indexes = first..first.saturating_add(CHUNKS_PER_QUERY);
    let span = chunk_offset(first)..chunk_offset(indexes.end).min(length);
    let mut allocated = None;
    if location.store.kind() == "rbd" {
        // If the query fails, every chunk is read, and a lasting problem shows there.
        allocated = location
            .store
            .allocated_ranges(&location.url, span, tag)
            .await
            .ok();
    }

    let mut chunks = Vec::new();
    for index in indexes {
        let len = chunk_len(length, index);
        if len == 0 {
            break;
        }
        let start = chunk_offset(index);
        let overlaps = |part: &Range<u64>| part.start < start + u64::from(len) && start < part.end;
        let is_hole = allocated
            .as_ref()
            .is_some_and(|parts| !parts.iter().any(overlaps));
        chunks.push(PlannedChunk {
            index,
            len,
            is_hole,
        });
    }
    chunks
}

async fn read_chunk_from_location(
    locations: &Locations,
    location: &ReadLocation,
    chunk: PlannedChunk,
    tag: &str,
) -> Result<Vec<Bytes>, StoreError> {
    let PlannedChunk {
        index,
        len,
        is_hole,
    } = chunk;
    if is_hole {
        // Nothing else here waits, so let other tasks run during a long hole.
        tokio::task::coop::consume_budget().await;
        return Ok(vec![zeros(len as usize)]);
    }

    let offset = chunk_offset(index);
    let _permit = locations.acquire_permit().await;
    let range = offset..offset + u64::from(len);
    let stream = location.store.get_part(&location.url, range, tag).await?;
    collect_chunk(stream, offset, len).await
}

/// Collects a stream into one chunk, failing unless it has exactly `len` bytes.
pub(crate) async fn collect_chunk(
    mut stream: BoxStream<'_, Result<Bytes, StoreError>>,
    offset: u64,
    len: u32,
) -> Result<Vec<Bytes>, StoreError> {
    let mut parts = ChunkBuffer::default();
    while let Some(part) = stream.next().await {
        parts.push(part?);
        if parts.len() > len as usize {
            break;
        }
    }
    let total = parts.len();
    if total == len as usize {
        Ok(parts.into_pieces())
    } else {
        Err(StoreError::Damaged(format!(
            "{total} bytes instead of {len} at offset {offset}"
        )))
    }
}
