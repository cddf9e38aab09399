//! A disk that keeps all of its tables in memory.

use std::{collections::BTreeMap, ops::Range};

use bytes::Bytes;

use super::{
    CHUNK_SIZE, COMPRESSED_FLAG, COPIED_FLAG, Cluster, ENTRY_BYTES, Layout, OFFSET_MASK,
    Qcow2Error, tables::decode_table_entries,
};

/// With the usual clusters of 64 KiB, this many L2 tables map 128 GiB.
const MAX_L2_TABLES: usize = 256;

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
            self.layout.decode_l2_entry(number, *entry)?;
        }
        self.tables.insert(index, table);
        Ok(())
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
        self.data_clusters_in(&self.layout.chunk_range(index))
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
            .filter_map(|(number, entry)| {
                self.layout.decode_l2_entry(number, *entry).ok().flatten()
            })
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
        self.assemble_raw_range(&self.layout.chunk_range(index), stored)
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
