//! QEMU's qcow2 (<https://www.qemu.org/docs/master/interop/qcow2.html>): its [`Header`], and a reader that shows a file
//! as a raw [`Disk`], one chunk at a time.
//!
//! A migrated guest may get Nova's own conversion as its backing file. The disk therefore equals the output of
//! `qemu-img convert`, or the file is refused. All tables are checked when they are added, so only a damaged compressed
//! cluster can fail later. The reader does no I/O: it names ranges of the file, and the caller supplies their bytes.

mod compression;
pub(crate) mod detector;
mod header;
mod layout;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, ops::Range};

use bytes::Bytes;

pub use self::header::Header;
pub(crate) use self::header::feature;
use self::layout::Layout;

/// The size of the chunks in which the raw disk is read. It is also the largest supported cluster.
pub const CHUNK_SIZE: u64 = 1 << 20;

/// With the usual clusters of 64 KiB, this many L2 tables map 128 GiB.
const MAX_L2_TABLES: usize = 256;

const SECTOR_BYTES: u64 = 512;
const ENTRY_BYTES: u64 = 8;

/// The parts of a table entry.
const COPIED_FLAG: u64 = 1 << 63;
pub(crate) const COMPRESSED_FLAG: u64 = 1 << 62;
pub(crate) const ZERO_FLAG: u64 = 1;
pub(crate) const OFFSET_MASK: u64 = 0x00ff_ffff_ffff_fe00;

/// The reason why a file cannot be shown as a raw disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Qcow2Error {
    /// The file has a feature that the reader lacks.
    #[error("a qcow2 image with {0} cannot be lazy")]
    Unsupported(&'static str),
    /// The named structure is damaged.
    #[error("its qcow2 data has an invalid {0}")]
    Invalid(&'static str),
}

/// A cluster that has data in the file.
pub struct Cluster {
    /// The bytes of the raw chunk that the cluster fills.
    pub target: Range<usize>,
    /// Where the cluster's data is in the file.
    pub source: Range<u64>,
    /// Whether the data in the file is compressed.
    pub is_compressed: bool,
}

/// The virtual disk of a qcow2 file.
///
/// After [`Disk::new`], read [`Disk::l1_table`] and pass it to [`Disk::locate_l2_tables`]. Then read each of those tables
/// and pass it to [`Disk::add_l2_table`]. The clusters of a table that has not been added read as zeros.
pub struct Disk {
    layout: Layout,
    /// The L2 tables by their index in the L1 table, without the entries past the end of the disk.
    tables: BTreeMap<u64, Vec<u64>>,
}

impl Disk {
    /// Checks the header of a file of `file_size` bytes. `start` is its first chunk.
    pub fn new(start: &[u8], file_size: u64) -> Result<Self, Qcow2Error> {
        Ok(Self {
            layout: Layout::parse(start, file_size)?,
            tables: BTreeMap::new(),
        })
    }

    /// Returns where the entries of the L1 table that the disk needs are in the file.
    pub fn l1_table(&self) -> Range<u64> {
        self.layout.l1_table.clone()
    }

    /// Returns the L1 index of each L2 table, and where the entries that the disk needs from it are in the file.
    pub fn locate_l2_tables(
        &self,
        l1_table: &[u8],
    ) -> Result<(Vec<u64>, Vec<Range<u64>>), Qcow2Error> {
        let layout = &self.layout;
        let mut tables = Vec::new();
        for (index, entry) in (0_u64..).zip(decode_table_entries(l1_table)) {
            let offset = entry & !COPIED_FLAG;
            if offset == 0 {
                continue;
            }
            if offset & !OFFSET_MASK != 0
                || layout
                    .aligned_range(offset, layout.cluster_size())
                    .is_none()
            {
                return Err(Qcow2Error::Invalid("L1 entry"));
            }
            if tables.len() == MAX_L2_TABLES {
                return Err(Qcow2Error::Unsupported("more than 256 L2 tables"));
            }
            let count = layout
                .entries_per_l2_table()
                .min(layout.cluster_count() - index * layout.entries_per_l2_table());
            tables.push((index, offset..offset + count * ENTRY_BYTES));
        }
        Ok(tables.into_iter().unzip())
    }

    /// Checks and adds an L2 table that [`Self::locate_l2_tables`] has named.
    pub fn add_l2_table(&mut self, index: u64, table: &[u8]) -> Result<(), Qcow2Error> {
        let table = Vec::from_iter(decode_table_entries(table));
        for (number, entry) in (index * self.layout.entries_per_l2_table()..).zip(&table) {
            self.decode_l2_entry(number, *entry)?;
        }
        self.tables.insert(index, table);
        Ok(())
    }

    /// Decodes the L2 entry of the disk's cluster with this `number`. Returns `None` for a cluster of zeros.
    fn decode_l2_entry(&self, number: u64, entry: u64) -> Result<Option<Cluster>, Qcow2Error> {
        const INVALID: Qcow2Error = Qcow2Error::Invalid("L2 entry");
        let layout = &self.layout;
        let position = number * layout.cluster_size();
        let length = layout.cluster_size().min(layout.size - position);
        let is_compressed = entry & COMPRESSED_FLAG != 0;
        let source = if is_compressed {
            let offset_bits = 62 - (layout.cluster_bits - 8);
            let offset = entry & ((1 << offset_bits) - 1);
            if entry & COPIED_FLAG != 0 || offset >= layout.file_size {
                return Err(INVALID);
            }
            let sectors = ((entry & !COMPRESSED_FLAG) >> offset_bits) + 1;
            // The file may end within the last sector.
            let end = (offset / SECTOR_BYTES + sectors) * SECTOR_BYTES;
            offset..end.min(layout.file_size)
        } else {
            let offset = entry & OFFSET_MASK;
            let is_zero = entry & ZERO_FLAG != 0;
            if entry & !(COPIED_FLAG | OFFSET_MASK | ZERO_FLAG) != 0
                || (is_zero && layout.version == 2)
                || !offset.is_multiple_of(layout.cluster_size())
            {
                return Err(INVALID);
            }
            if is_zero || offset == 0 {
                return Ok(None);
            }
            layout.aligned_range(offset, length).ok_or(INVALID)?
        };
        let start = (position % CHUNK_SIZE) as usize;
        Ok(Some(Cluster {
            target: start..start + length as usize,
            source,
            is_compressed,
        }))
    }

    /// Returns the size of the raw disk in bytes.
    pub fn size(&self) -> u64 {
        self.layout.size
    }

    /// Returns the size of a cluster in bytes.
    pub fn cluster_size(&self) -> u64 {
        self.layout.cluster_size()
    }

    /// Returns the number of raw chunks.
    pub fn chunk_count(&self) -> u32 {
        self.size().div_ceil(CHUNK_SIZE) as u32
    }

    /// Returns the clusters of a raw chunk that have data. The rest of the chunk is zeros.
    pub fn data_clusters_in_chunk(&self, index: u32) -> Vec<Cluster> {
        self.data_clusters_in(&chunk_range(index))
    }

    /// Returns the clusters with data in a range of the disk, which starts at a cluster and lies within one raw chunk.
    pub fn data_clusters_in(&self, range: &Range<u64>) -> Vec<Cluster> {
        let layout = &self.layout;
        let first = range.start >> layout.cluster_bits;
        // A table maps a multiple of 2 MiB, so no chunk needs two.
        let table = self.tables.get(&(first / layout.entries_per_l2_table()));
        let entries =
            table.and_then(|table| table.get((first % layout.entries_per_l2_table()) as usize..));
        (first..range.end.div_ceil(layout.cluster_size()))
            .zip(entries.unwrap_or_default())
            .filter_map(|(number, entry)| self.decode_l2_entry(number, *entry).ok().flatten())
            .collect()
    }

    /// Returns the indexes of the raw chunks that have a compressed cluster, in order.
    pub fn compressed_chunks(&self) -> Vec<u32> {
        let layout = &self.layout;
        let mut chunks = Vec::new();
        for (index, table) in &self.tables {
            for (number, entry) in (index * layout.entries_per_l2_table()..).zip(table) {
                if entry & COMPRESSED_FLAG != 0 {
                    let chunk = ((number << layout.cluster_bits) / CHUNK_SIZE) as u32;
                    if chunks.last() != Some(&chunk) {
                        chunks.push(chunk);
                    }
                }
            }
        }
        chunks
    }

    /// Makes a raw chunk from the `source` bytes of each of its [data clusters](Self::data_clusters_in_chunk). Takes
    /// milliseconds of CPU time.
    pub fn assemble_raw_chunk(
        &self,
        index: u32,
        stored: &[impl AsRef<[u8]>],
    ) -> Result<Bytes, Qcow2Error> {
        self.assemble_raw_range(&chunk_range(index), stored)
    }

    /// Works like [`Self::assemble_raw_chunk`] for a range that [`Self::data_clusters_in`] accepts.
    pub fn assemble_raw_range(
        &self,
        range: &Range<u64>,
        stored: &[impl AsRef<[u8]>],
    ) -> Result<Bytes, Qcow2Error> {
        self.assemble(range, &Vec::from_iter(stored.iter().map(AsRef::as_ref)))
    }

    fn assemble(&self, range: &Range<u64>, stored: &[&[u8]]) -> Result<Bytes, Qcow2Error> {
        let length = range.end.min(self.size()).saturating_sub(range.start) as usize;
        let cluster_size = self.layout.cluster_size() as usize;
        let skipped = (range.start % CHUNK_SIZE) as usize;
        // A compressed cluster is whole even if the disk ends within it.
        let mut bytes = vec![0; length.next_multiple_of(cluster_size)];
        for (cluster, data) in self.data_clusters_in(range).into_iter().zip(stored) {
            let output = &mut bytes[cluster.target.start - skipped..][..cluster_size];
            if cluster.is_compressed {
                self.layout.compression.decompress(data, output)?;
            } else {
                output[..cluster.target.len()].copy_from_slice(data);
            }
        }
        bytes.truncate(length);
        Ok(bytes.into())
    }
}

fn chunk_range(index: u32) -> Range<u64> {
    let start = u64::from(index) * CHUNK_SIZE;
    start..start + CHUNK_SIZE
}

fn decode_table_entries(table: &[u8]) -> impl Iterator<Item = u64> {
    let (entries, _) = table.as_chunks::<8>();
    entries.iter().copied().map(u64::from_be_bytes)
}
