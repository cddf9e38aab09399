//! Finds and decodes the entries of the two levels of tables. An L2 table is named by its index in the L1 table.

use std::ops::Range;

use super::{
    CHUNK_SIZE, COMPRESSED_FLAG, COPIED_FLAG, Cluster, ENTRY_BYTES, Extent, Layout, OFFSET_MASK,
    Qcow2Error, SECTOR_BYTES, ZERO_FLAG,
};

/// The L1 table is read in pages of this many entries. With the usual clusters of 64 KiB, one page maps 4 TiB.
const L1_PAGE_ENTRIES: u64 = 8192;

/// The entries of a chunk without clusters. Small clusters give a chunk the most entries.
const NO_ENTRIES: [u8; 2048] = [0; 2048];

impl Layout {
    /// Returns the number of L2 tables that the disk has if all of it is allocated.
    pub fn table_count(&self) -> u64 {
        self.cluster_count().div_ceil(self.entries_per_l2_table())
    }

    /// Returns the index of the L2 table that maps this byte of the disk.
    pub fn table_at(&self, offset: u64) -> u64 {
        offset / self.cluster_size() / self.entries_per_l2_table()
    }

    /// Returns the raw chunks that an L2 table maps. It maps a multiple of 2 MiB, so no chunk needs two tables.
    pub fn chunks_of_table(&self, index: u64) -> Range<u32> {
        let count = self.entries_per_l2_table() * self.cluster_size() / CHUNK_SIZE;
        let end = ((index + 1) * count).min(self.chunk_count().into());
        (index * count) as u32..end as u32
    }

    /// Returns the L2 tables whose L1 entries are in the same page as that of the table at `index`.
    pub fn tables_of_l1_page(&self, index: u64) -> Range<u64> {
        let first = index - index % L1_PAGE_ENTRIES;
        first..(first + L1_PAGE_ENTRIES).min(self.table_count())
    }

    /// Returns where the page with the L1 entry of an L2 table is in the file.
    pub fn l1_page(&self, index: u64) -> Range<u64> {
        let (tables, start) = (self.tables_of_l1_page(index), self.l1_table.start);
        start + tables.start * ENTRY_BYTES..start + tables.end * ENTRY_BYTES
    }

    /// Returns where the entries that the disk needs from an L2 table are in the file, or `None` if that part of the
    /// disk is zeros. `l1_page` has the bytes at [`Self::l1_page`].
    pub fn locate_table(
        &self,
        index: u64,
        l1_page: &[u8],
    ) -> Result<Option<Range<u64>>, Qcow2Error> {
        const INVALID: Qcow2Error = Qcow2Error::Invalid("L1 entry");
        let (entries, _) = l1_page.as_chunks::<8>();
        let entry = entries.get((index % L1_PAGE_ENTRIES) as usize);
        let offset = u64::from_be_bytes(*entry.ok_or(INVALID)?) & !COPIED_FLAG;
        if offset == 0 {
            return Ok(None);
        }
        if offset & !OFFSET_MASK != 0 || self.aligned_range(offset, self.cluster_size()).is_none() {
            return Err(INVALID);
        }

        let before = index * self.entries_per_l2_table();
        let count = self.cluster_count().saturating_sub(before);
        let count = count.min(self.entries_per_l2_table());
        Ok(Some(offset..offset + count * ENTRY_BYTES))
    }

    /// Returns where the data of a range of the disk is. The range is cut at the end of its first raw chunk, and of the
    /// disk. `table` has the bytes of the L2 table [at its start](Self::table_at), and is empty if there is none.
    pub fn extent(&self, range: Range<u64>, table: &[u8]) -> Result<Extent, Qcow2Error> {
        let chunk_start = range.start - range.start % CHUNK_SIZE;
        let end = range.end.min(self.size).min(chunk_start + CHUNK_SIZE);
        let mut extent = Extent {
            range: range.start..end.max(range.start),
            clusters: Vec::new(),
            cluster_size: self.cluster_size() as usize,
            compression: self.compression,
        };
        if table.is_empty() || extent.range.is_empty() {
            return Ok(extent);
        }

        let first = range.start / self.cluster_size();
        let at = (first % self.entries_per_l2_table() * ENTRY_BYTES) as usize;
        let length = ((end.div_ceil(self.cluster_size()) - first) * ENTRY_BYTES) as usize;
        let entries = table.get(at..at + length);
        let entries = entries.ok_or(Qcow2Error::Invalid("L2 table"))?;
        // Most chunks of a large disk are empty, and this is much faster than decoding them.
        if NO_ENTRIES.starts_with(entries) {
            return Ok(extent);
        }

        for (number, entry) in (first..).zip(decode_table_entries(entries)) {
            if let Some(cluster) = self.decode_l2_entry(number, entry)? {
                extent.add(cluster);
            }
        }
        Ok(extent)
    }

    /// Decodes the L2 entry of the disk's cluster with this `number`. Returns `None` for a cluster of zeros.
    fn decode_l2_entry(&self, number: u64, entry: u64) -> Result<Option<Cluster>, Qcow2Error> {
        const INVALID: Qcow2Error = Qcow2Error::Invalid("L2 entry");
        let position = number * self.cluster_size();
        let length = self.cluster_size().min(self.size - position);
        let is_compressed = entry & COMPRESSED_FLAG != 0;
        let source = if is_compressed {
            let offset_bits = 62 - (self.cluster_bits - 8);
            let offset = entry & ((1 << offset_bits) - 1);
            if entry & COPIED_FLAG != 0 || offset >= self.file_size {
                return Err(INVALID);
            }
            let sectors = ((entry & !COMPRESSED_FLAG) >> offset_bits) + 1;
            // The file may end within the last sector.
            let end = (offset / SECTOR_BYTES + sectors) * SECTOR_BYTES;
            offset..end.min(self.file_size)
        } else {
            let offset = entry & OFFSET_MASK;
            let is_zero = entry & ZERO_FLAG != 0;
            if entry & !(COPIED_FLAG | OFFSET_MASK | ZERO_FLAG) != 0
                || (is_zero && self.version == 2)
                || !offset.is_multiple_of(self.cluster_size())
            {
                return Err(INVALID);
            }
            if is_zero || offset == 0 {
                return Ok(None);
            }
            self.aligned_range(offset, length).ok_or(INVALID)?
        };
        let start = (position % CHUNK_SIZE) as usize;
        Ok(Some(Cluster {
            target: start..start + length as usize,
            source,
            is_compressed,
        }))
    }
}

fn decode_table_entries(table: &[u8]) -> impl Iterator<Item = u64> {
    let (entries, _) = table.as_chunks::<8>();
    entries.iter().copied().map(u64::from_be_bytes)
}
