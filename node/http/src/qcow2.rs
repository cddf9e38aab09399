//! Reads a qcow2 image as a raw disk, on nodes and on edges.
//!
//! [`Tables`] finds the data of one range, and a [`Scan`] that of the whole disk. Both get the bytes of the qcow2 file
//! from a [`Source`]. The chunks of that file are called source chunks, and each `fetch` returns the one with the given
//! index.

mod scan;
mod tables;

use std::{collections::BTreeSet, ops::Range, sync::Arc};

use bytes::Bytes;
use futures_util::{StreamExt as _, future::try_join_all, stream::FuturesUnordered};
use glimpse_base::concurrency::spawn_blocking;
use glimpse_cache::{CHUNK_SIZE, chunk_len, chunk_offset, overlapping_chunks, range_in_chunk};
use glimpse_format::{
    FormatError,
    qcow2::{Disk, Qcow2Error},
};
use glimpse_protocol::image_format::ImageFormatConfig;

pub use self::{
    scan::{Scan, check_expansion, is_zero_extent},
    tables::{Source, Tables, assemble, read_extent},
};
use crate::format_check::{QCOW2, RAW, check_first_chunk_format};

// The edge uses one index for a raw chunk in the reader and in a backing file.
const _: () = assert!(glimpse_format::qcow2::CHUNK_SIZE == CHUNK_SIZE as u64);

/// Maximum number of source chunks that one read fetches at the same time.
const MAX_PARALLEL_FETCHES: usize = 8;

/// Maximum number of source chunks that one read keeps in memory, to save copying from them.
const MAX_SHARED_CHUNKS: usize = 4;

/// Maximum number of raw chunks that one check fetches or decompresses at the same time.
const MAX_PARALLEL_CHECKS: usize = 4;

/// Reads and checks the header and all tables. Also returns the size of the source chunks that hold them.
pub async fn load<E, F>(file_size: u64, fetch: &impl Fn(u32) -> F) -> Result<(Disk, u64), E>
where
    E: From<Qcow2Error>,
    F: Future<Output = Result<Bytes, E>>,
{
    let start = fetch(0).await?;
    let fetch_tables = |ranges: Vec<Range<u64>>| async move { read_ranges(&ranges, fetch).await };
    load_tables(&start, file_size, &fetch_tables).await
}

/// Works like [`load`] for a file whose first chunk is `start`. `fetch_tables` returns the bytes of ranges of the file.
pub async fn load_tables<E, T>(
    start: &[u8],
    file_size: u64,
    fetch_tables: &impl Fn(Vec<Range<u64>>) -> T,
) -> Result<(Disk, u64), E>
where
    E: From<Qcow2Error>,
    T: Future<Output = Result<Vec<Bytes>, E>>,
{
    let mut disk = Disk::new(start, file_size)?;
    let l1_range = [disk.l1_table()];
    let l1_table = fetch_tables(l1_range.to_vec()).await?.concat();
    let (indexes, ranges) = disk.locate_l2_tables(&l1_table)?;
    let tables = fetch_tables(ranges.clone()).await?;
    for (index, table) in indexes.into_iter().zip(tables) {
        disk.add_l2_table(index, &table)?;
        tokio::task::yield_now().await;
    }

    let mut chunks = BTreeSet::from([0]);
    chunks.extend(ranges.iter().chain(&l1_range).flat_map(overlapping_chunks));
    let lengths = chunks
        .into_iter()
        .map(|index| u64::from(chunk_len(file_size, index)));
    Ok((disk, lengths.sum()))
}

/// Works like [`load_tables`], and also refuses a file that Nova would refuse, before or after converting it to raw.
pub async fn load_as_raw<E, F, T>(
    rules: &ImageFormatConfig,
    file_size: u64,
    fetch: &impl Fn(u32) -> F,
    fetch_tables: &impl Fn(Vec<Range<u64>>) -> T,
) -> Result<(Arc<Disk>, u64), E>
where
    E: From<Qcow2Error> + From<FormatError>,
    F: Future<Output = Result<Bytes, E>>,
    T: Future<Output = Result<Vec<Bytes>, E>>,
{
    let start = fetch(0).await?;
    check_first_chunk_format(rules, QCOW2, &start)?;
    let (disk, table_chunk_bytes) = load_tables(&start, file_size, fetch_tables).await?;
    let disk = Arc::new(disk);

    // The virtual disk could itself be an image with a backing file.
    let first_chunk = read_raw_chunk(Arc::clone(&disk), 0, fetch).await?;
    check_first_chunk_format(rules, RAW, &first_chunk)
        .map_err(|cause| FormatError(format!("after the conversion to raw: {cause}")))?;
    Ok((disk, table_chunk_bytes))
}

/// Returns the indexes of the source chunks that hold these ranges of the file.
pub fn source_chunks(ranges: &[Range<u64>]) -> BTreeSet<u32> {
    ranges.iter().flat_map(overlapping_chunks).collect()
}

/// Returns the ranges of the file that a raw chunk is made from.
pub fn source_ranges(disk: &Disk, index: u32) -> Vec<Range<u64>> {
    let clusters = disk.data_clusters_in_chunk(index).into_iter();
    clusters.map(|cluster| cluster.source).collect()
}

/// Fetches the stored data of a raw chunk's clusters, for [`Disk::assemble_raw_chunk`].
pub async fn fetch_clusters<E, F>(
    disk: &Disk,
    index: u32,
    fetch: &impl Fn(u32) -> F,
) -> Result<Vec<Bytes>, E>
where
    E: From<Qcow2Error>,
    F: Future<Output = Result<Bytes, E>>,
{
    read_ranges(&source_ranges(disk, index), fetch).await
}

/// Decompresses every compressed cluster, which finds the damage that the tables do not show.
pub async fn check_compressed_clusters<E, F>(
    disk: Arc<Disk>,
    fetch: &impl Fn(u32) -> F,
) -> Result<(), E>
where
    E: From<Qcow2Error>,
    F: Future<Output = Result<Bytes, E>>,
{
    let mut indexes = disk.compressed_chunks().into_iter();
    let mut running = FuturesUnordered::new();
    loop {
        while running.len() < MAX_PARALLEL_CHECKS
            && let Some(index) = indexes.next()
        {
            running.push(read_raw_chunk(Arc::clone(&disk), index, fetch));
        }
        match running.next().await {
            Some(checked) => drop(checked?),
            None => return Ok(()),
        }
    }
}

/// Fetches the clusters of a raw chunk, and assembles it on a blocking thread.
pub async fn read_raw_chunk<E, F>(
    disk: Arc<Disk>,
    index: u32,
    fetch: &impl Fn(u32) -> F,
) -> Result<Bytes, E>
where
    E: From<Qcow2Error>,
    F: Future<Output = Result<Bytes, E>>,
{
    let stored = fetch_clusters(&disk, index, fetch).await?;
    let assembled = spawn_blocking(move || disk.assemble_raw_chunk(index, &stored)).await;
    // A task is cancelled only at a shutdown, which says nothing about the data.
    match assembled {
        Ok(chunk) => Ok(chunk?),
        Err(cause) if cause.is_cancelled() => std::future::pending().await,
        Err(_) => Err(Qcow2Error::Invalid("compressed cluster").into()),
    }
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
