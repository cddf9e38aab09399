//! Reads a qcow2 file as a raw disk, one chunk at a time (<https://www.qemu.org/docs/master/interop/qcow2.html>).
//!
//! A migrated guest may get Nova's own conversion as its backing file. The disk therefore equals the output of
//! `qemu-img convert`, or the file is refused. [`Disk::load`] checks all tables, so only a damaged compressed cluster
//! can fail later. The chunks of the qcow2 file are called source chunks, and the caller fetches them.

mod compression;
mod header;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use glimpse_cache::{CHUNK_SIZE, chunk_len, chunk_offset, overlapping_chunks, range_in_chunk};

use self::header::Header;

/// With the usual clusters of 64 KiB, this many L2 tables map 128 GiB.
const MAX_L2_TABLES: usize = 256;
/// Maximum number of source chunks that one read fetches at the same time.
const MAX_PARALLEL_FETCHES: usize = 8;

const SECTOR_BYTES: u64 = 512;
const ENTRY_BYTES: u64 = 8;

/// The parts of a table entry.
const COPIED_FLAG: u64 = 1 << 63;
const COMPRESSED_FLAG: u64 = 1 << 62;
const ZERO_FLAG: u64 = 1;
const OFFSET_MASK: u64 = 0x00ff_ffff_ffff_fe00;

/// The reason why a file cannot be shown as a raw disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum Qcow2Error {
    #[error("a qcow2 image with {0} cannot be lazy")]
    Unsupported(&'static str),
    #[error("its qcow2 data has an invalid {0}")]
    Invalid(&'static str),
}

/// A cluster that has data in the file.
pub(super) struct Cluster {
    /// The bytes of the raw chunk that the cluster fills.
    pub(super) target: Range<usize>,
    /// Where the cluster's data is in the file.
    pub(super) source: Range<u64>,
    pub(super) is_compressed: bool,
}

/// The virtual disk of a qcow2 file whose header and tables are valid.
pub(super) struct Disk {
    header: Header,
    /// The L2 tables by their index in the L1 table, without the entries past the end of the disk.
    tables: BTreeMap<u64, Vec<u64>>,
    /// The size of the source chunks that hold the header and the tables.
    pub(super) table_chunk_bytes: u64,
}

impl Disk {
    /// Reads and checks the header and all tables. `fetch` returns the source chunk with the given index.
    pub(super) async fn load<E, F>(file_size: u64, fetch: &impl Fn(u32) -> F) -> Result<Self, E>
    where
        E: From<Qcow2Error>,
        F: Future<Output = Result<Bytes, E>>,
    {
        let start = fetch(0).await?;
        let header = Header::parse(&start, file_size)?;
        let l1_range = [header.l1_table.clone()];
        let l1_table = read_ranges(&l1_range, fetch).await?.concat();
        let (indexes, ranges) = locate_l2_tables(&header, &l1_table)?;
        let tables = read_ranges(&ranges, fetch).await?;
        let mut chunks = BTreeSet::from([0]);
        chunks.extend(ranges.iter().chain(&l1_range).flat_map(overlapping_chunks));
        let mut disk = Self {
            header,
            tables: BTreeMap::new(),
            table_chunk_bytes: chunks
                .into_iter()
                .map(|index| u64::from(chunk_len(file_size, index)))
                .sum(),
        };
        for (index, table) in indexes.into_iter().zip(tables) {
            disk.add_l2_table(index, &table)?;
            tokio::task::yield_now().await;
        }
        Ok(disk)
    }

    fn add_l2_table(&mut self, index: u64, table: &[u8]) -> Result<(), Qcow2Error> {
        let table = Vec::from_iter(decode_table_entries(table));
        for (number, entry) in (index * self.header.entries_per_l2_table()..).zip(&table) {
            self.decode_l2_entry(number, *entry)?;
        }
        self.tables.insert(index, table);
        Ok(())
    }

    /// Decodes the L2 entry of the disk's cluster with this `number`. Returns `None` for a cluster of zeros.
    fn decode_l2_entry(&self, number: u64, entry: u64) -> Result<Option<Cluster>, Qcow2Error> {
        const INVALID: Qcow2Error = Qcow2Error::Invalid("L2 entry");
        let header = &self.header;
        let position = number * header.cluster_size();
        let length = header.cluster_size().min(header.size - position);
        let is_compressed = entry & COMPRESSED_FLAG != 0;
        let source = if is_compressed {
            let offset_bits = 62 - (header.cluster_bits - 8);
            let offset = entry & ((1 << offset_bits) - 1);
            if entry & COPIED_FLAG != 0 || offset >= header.file_size {
                return Err(INVALID);
            }
            let sectors = ((entry & !COMPRESSED_FLAG) >> offset_bits) + 1;
            // The file may end within the last sector.
            let end = (offset / SECTOR_BYTES + sectors) * SECTOR_BYTES;
            offset..end.min(header.file_size)
        } else {
            let offset = entry & OFFSET_MASK;
            let is_zero = entry & ZERO_FLAG != 0;
            if entry & !(COPIED_FLAG | OFFSET_MASK | ZERO_FLAG) != 0
                || (is_zero && header.version == 2)
                || !offset.is_multiple_of(header.cluster_size())
            {
                return Err(INVALID);
            }
            if is_zero || offset == 0 {
                return Ok(None);
            }
            header.aligned_range(offset, length).ok_or(INVALID)?
        };
        let start = (position % u64::from(CHUNK_SIZE)) as usize;
        Ok(Some(Cluster {
            target: start..start + length as usize,
            source,
            is_compressed,
        }))
    }

    /// Returns the size of the raw disk in bytes.
    pub(super) fn size(&self) -> u64 {
        self.header.size
    }

    /// Returns the number of raw chunks.
    pub(super) fn chunk_count(&self) -> u32 {
        overlapping_chunks(&(0..self.size())).end
    }

    /// Returns the clusters of a raw chunk that have data. The rest of the chunk is zeros.
    pub(super) fn data_clusters_in_chunk(&self, index: u32) -> Vec<Cluster> {
        let header = &self.header;
        let first = chunk_offset(index) >> header.cluster_bits;
        // A table maps a multiple of 2 MiB, so no chunk needs two.
        let table = self.tables.get(&(first / header.entries_per_l2_table()));
        let entries =
            table.and_then(|table| table.get((first % header.entries_per_l2_table()) as usize..));
        (first..first + u64::from(CHUNK_SIZE >> header.cluster_bits))
            .zip(entries.unwrap_or_default())
            .filter_map(|(number, entry)| self.decode_l2_entry(number, *entry).ok().flatten())
            .collect()
    }

    /// Returns the indexes of the source chunks that a raw chunk needs.
    pub(super) fn source_chunk_indexes(&self, index: u32) -> BTreeSet<u32> {
        let clusters = self.data_clusters_in_chunk(index).into_iter();
        clusters
            .flat_map(|cluster| overlapping_chunks(&cluster.source))
            .collect()
    }

    /// Fetches the stored data of a raw chunk's clusters, for [`Self::assemble_raw_chunk`].
    pub(super) async fn fetch_clusters<E, F>(
        &self,
        index: u32,
        fetch: &impl Fn(u32) -> F,
    ) -> Result<Vec<Vec<u8>>, E>
    where
        E: From<Qcow2Error>,
        F: Future<Output = Result<Bytes, E>>,
    {
        let ranges = Vec::from_iter(
            self.data_clusters_in_chunk(index)
                .into_iter()
                .map(|cluster| cluster.source),
        );
        read_ranges(&ranges, fetch).await
    }

    /// Makes a raw chunk from what [`Self::fetch_clusters`] has returned for it. Takes milliseconds of CPU time.
    pub(super) fn assemble_raw_chunk(
        &self,
        index: u32,
        stored: &[Vec<u8>],
    ) -> Result<Bytes, Qcow2Error> {
        let length = chunk_len(self.size(), index) as usize;
        let cluster_size = self.header.cluster_size() as usize;
        // A compressed cluster is whole even if the disk ends within it.
        let mut chunk = vec![0; length.next_multiple_of(cluster_size)];
        for (cluster, data) in self.data_clusters_in_chunk(index).into_iter().zip(stored) {
            if cluster.is_compressed {
                let output = &mut chunk[cluster.target.start..][..cluster_size];
                self.header.compression.decompress(data, output)?;
            } else {
                chunk[cluster.target].copy_from_slice(data);
            }
        }
        chunk.truncate(length);
        Ok(chunk.into())
    }
}

fn decode_table_entries(table: &[u8]) -> impl Iterator<Item = u64> {
    let (entries, _) = table.as_chunks::<8>();
    entries.iter().copied().map(u64::from_be_bytes)
}

/// Returns the L1 index of each L2 table, and where the entries that the disk needs from it are in the file.
fn locate_l2_tables(
    header: &Header,
    l1_table: &[u8],
) -> Result<(Vec<u64>, Vec<Range<u64>>), Qcow2Error> {
    let mut tables = Vec::new();
    for (index, entry) in (0_u64..).zip(decode_table_entries(l1_table)) {
        let offset = entry & !COPIED_FLAG;
        if offset == 0 {
            continue;
        }
        if offset & !OFFSET_MASK != 0
            || header
                .aligned_range(offset, header.cluster_size())
                .is_none()
        {
            return Err(Qcow2Error::Invalid("L1 entry"));
        }
        if tables.len() == MAX_L2_TABLES {
            return Err(Qcow2Error::Unsupported("more than 256 L2 tables"));
        }
        let count = header
            .entries_per_l2_table()
            .min(header.cluster_count() - index * header.entries_per_l2_table());
        tables.push((index, offset..offset + count * ENTRY_BYTES));
    }
    Ok(tables.into_iter().unzip())
}

/// Returns the bytes of each range of the file. It fetches each source chunk once and drops it at once, so scattered
/// ranges take no more memory than adjacent ones.
async fn read_ranges<E, F>(
    ranges: &[Range<u64>],
    fetch: &impl Fn(u32) -> F,
) -> Result<Vec<Vec<u8>>, E>
where
    E: From<Qcow2Error>,
    F: Future<Output = Result<Bytes, E>>,
{
    let mut buffers = Vec::new();
    let mut indexes = BTreeSet::new();
    for range in ranges {
        buffers.push(vec![0_u8; (range.end - range.start) as usize]);
        indexes.extend(overlapping_chunks(range));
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
    Ok(buffers)
}
