//! Reads a qcow2 image as a raw disk, on nodes and on edges.
//!
//! [`Tables`] finds the data of one range, and a [`Scan`] that of the whole disk. Both get the bytes of the qcow2 file
//! from a [`Source`]. The chunks of that file are called source chunks, and each `fetch` returns the one with the given
//! index.

mod scan;
mod tables;

use std::{collections::BTreeSet, ops::Range};

use bytes::Bytes;
use futures_util::{StreamExt as _, future::try_join_all, stream::FuturesUnordered};
use glimpse_cache::{CHUNK_SIZE, chunk_offset, overlapping_chunks, range_in_chunk};
use glimpse_format::qcow2::Qcow2Error;

pub use self::{
    scan::{Scan, check_expansion, is_zero_extent},
    tables::{Source, Tables, assemble, read_extent, read_one},
};

// The edge uses one index for a raw chunk in the reader and in a backing file.
const _: () = assert!(glimpse_format::qcow2::CHUNK_SIZE == CHUNK_SIZE as u64);

/// Maximum number of source chunks that one read fetches at the same time.
const MAX_PARALLEL_FETCHES: usize = 8;

/// Maximum number of source chunks that one read keeps in memory, to save copying from them.
const MAX_SHARED_CHUNKS: usize = 4;

/// Returns the indexes of the source chunks that hold these ranges of the file.
pub fn source_chunks(ranges: &[Range<u64>]) -> BTreeSet<u32> {
    ranges.iter().flat_map(overlapping_chunks).collect()
}

/// Returns the bytes of each range of the file, and fetches each source chunk once.
pub async fn read_ranges<E, F>(
    ranges: &[Range<u64>],
    fetch: &impl Fn(u32) -> F,
) -> Result<Vec<Bytes>, E>
where
    E: From<Qcow2Error>,
    F: Future<Output = Result<Bytes, E>>,
{
    let indexes = source_chunks(ranges);
    if indexes.len() > MAX_SHARED_CHUNKS {
        return copy_ranges(ranges, indexes, fetch).await;
    }
    let fetches = Vec::from_iter(indexes.iter().map(|index| fetch(*index)));
    let chunks = try_join_all(fetches).await?;

    let mut found = Vec::new();
    for range in ranges {
        let mut pieces = Vec::new();
        for (index, chunk) in indexes.iter().zip(&chunks) {
            pieces.push(chunk.slice(range_in_chunk(range, *index, chunk.len())));
        }
        pieces.retain(|piece| !piece.is_empty());
        let bytes = match pieces.as_slice() {
            [whole] => whole.clone(),
            several => Bytes::from(several.concat()),
        };
        if bytes.len() as u64 != range.end - range.start {
            return Err(Qcow2Error::Invalid("length").into());
        }
        found.push(bytes);
    }
    Ok(found)
}

/// Drops each of the source chunks at once, so that scattered ranges take no more memory than adjacent ones.
async fn copy_ranges<E, F>(
    ranges: &[Range<u64>],
    mut indexes: BTreeSet<u32>,
    fetch: &impl Fn(u32) -> F,
) -> Result<Vec<Bytes>, E>
where
    E: From<Qcow2Error>,
    F: Future<Output = Result<Bytes, E>>,
{
    let mut buffers = Vec::new();
    for range in ranges {
        buffers.push(vec![0_u8; (range.end - range.start) as usize]);
    }
    let mut missing: usize = buffers.iter().map(Vec::len).sum();

    let mut running = FuturesUnordered::new();
    loop {
        while running.len() < MAX_PARALLEL_FETCHES
            && let Some(index) = indexes.pop_first()
        {
            let chunk = fetch(index);
            running.push(async move { (index, chunk.await) });
        }
        let Some((index, chunk)) = running.next().await else {
            break;
        };
        let chunk = chunk?;

        for (range, buffer) in ranges.iter().zip(&mut buffers) {
            let part = &chunk[range_in_chunk(range, index, chunk.len())];
            if !part.is_empty() {
                let at = chunk_offset(index).saturating_sub(range.start) as usize;
                buffer[at..at + part.len()].copy_from_slice(part);
                missing = missing.saturating_sub(part.len());
            }
        }
    }

    if missing > 0 {
        return Err(Qcow2Error::Invalid("length").into());
    }
    Ok(buffers.into_iter().map(Bytes::from).collect())
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    #[tokio::test]
    async fn ranges_are_read_across_source_chunks() {
        let boundary = u64::from(CHUNK_SIZE);
        let file = Vec::from_iter((0..boundary + 100).map(|at| (at % 251) as u8));
        let fetch = |index: u32| {
            let chunk = file
                .chunks(CHUNK_SIZE as usize)
                .nth(index as usize)
                .unwrap();
            ready(Ok::<_, Qcow2Error>(Bytes::copy_from_slice(chunk)))
        };
        let ranges = [
            boundary + 1..boundary + 100,
            boundary - 5..boundary + 5,
            3..9,
        ];
        let expected = ranges
            .clone()
            .map(|range| file[range.start as usize..range.end as usize].to_vec());
        assert_eq!(read_ranges(&ranges, &fetch).await.unwrap(), expected);
        let copied = copy_ranges(&ranges, BTreeSet::from([0, 1]), &fetch).await;
        assert_eq!(copied.unwrap(), expected);

        let past_the_end = [3..9, boundary..boundary + 101];
        assert_eq!(
            read_ranges(&past_the_end, &fetch).await,
            Err(Qcow2Error::Invalid("length"))
        );
    }
}
