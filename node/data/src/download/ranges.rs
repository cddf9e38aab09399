//! Reads a whole object as several concurrent range requests and yields the bytes in order.
//!
//! This is faster because one connection is often slower than the server, and each request has to wait for its
//! response. A store whose requests are expensive gets a single request instead.

use bytes::Bytes;
use futures_util::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use glimpse_cache::{ChunkBuffer, chunk_len, chunk_offset};
use glimpse_store::StoreError;

use super::locations::{Locations, ReadLocation};

/// Number of one-chunk ranges read concurrently. More would use more memory for every image being read.
const MAX_CONCURRENT_RANGES: usize = 8;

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
    let chunks = (0..).map(move |index| (index, chunk_len(length, index)));
    let chunks = stream::iter(chunks.take_while(|(_, len)| *len > 0));
    let read = chunks
        .map(move |(index, len)| read_chunk_from_location(locations, location, index, len, tag));
    let pieces = read.buffered(MAX_CONCURRENT_RANGES).map(|read| match read {
        Ok(pieces) => stream::iter(pieces.into_iter().map(Ok)).boxed(),
        Err(error) => stream::iter([Err(error)]).boxed(),
    });
    pieces.flatten().boxed()
}

async fn read_chunk_from_location(
    locations: &Locations,
    location: &ReadLocation,
    index: u32,
    len: u32,
    tag: &str,
) -> Result<Vec<Bytes>, StoreError> {
    let offset = chunk_offset(index);
    let _permit = locations.acquire_permit().await;
    let range = offset..offset + u64::from(len);
    let stream = location.store.get_part(&location.url, range, tag).await?;
    collect_chunk(stream, offset, len).await
}

/// Collects a stream into one chunk, failing unless it has exactly `len` bytes.
pub(super) async fn collect_chunk(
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
