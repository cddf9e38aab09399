//! Writes qcow2 files, also in layouts that `qemu-img` does not make. They have no refcounts, which no reader needs.

use std::{collections::BTreeMap, io::Write as _, ops::Range};

use flate2::write::DeflateEncoder;

use crate::qcow2::{
    COMPRESSED_FLAG, COPIED_FLAG,
    compression::Compression,
    header::{MAGIC, feature, field},
};

/// A file that starts with the header, one cluster of refcount table, and the L1 table.
pub(super) struct Builder {
    pub(super) file: Vec<u8>,
    /// Where the header's fields, the table entries and the compressed streams are.
    pub(super) structures: Vec<Range<usize>>,
    cluster_size: usize,
    compression: Compression,
    /// The offset of each L2 table by its index in the L1 table.
    tables: BTreeMap<usize, usize>,
}

impl Builder {
    pub(super) fn new(
        version: u64,
        compression: Compression,
        cluster_size: usize,
        size: usize,
    ) -> Self {
        let l1_entries = size.div_ceil(cluster_size * cluster_size / 8);
        let mut builder = Self {
            file: vec![0; 2 * cluster_size + (l1_entries * 8).next_multiple_of(cluster_size)],
            structures: Vec::new(),
            cluster_size,
            compression,
            tables: BTreeMap::new(),
        };
        builder.file[..4].copy_from_slice(MAGIC);
        builder.set(field::VERSION, version);
        builder.set(field::CLUSTER_BITS, cluster_size.ilog2().into());
        builder.set(field::SIZE, size as u64);
        builder.set(field::REFCOUNT_TABLE_OFFSET, cluster_size as u64);
        builder.set(field::REFCOUNT_TABLE_CLUSTERS, 1);
        builder.set(field::L1_TABLE_OFFSET, 2 * cluster_size as u64);
        builder.set(field::L1_SIZE, l1_entries as u64);
        if version == 3 {
            builder.set(field::REFCOUNT_ORDER, 4);
            builder.set(field::HEADER_LENGTH, 104);
        }
        if compression == Compression::Zstd {
            builder.set(field::HEADER_LENGTH, 112);
            builder.set(field::INCOMPATIBLE_FEATURES, feature::COMPRESSION_TYPE);
            builder.set(field::COMPRESSION_TYPE, 1);
        }
        builder
    }

    pub(super) fn set(&mut self, field: Range<usize>, value: u64) {
        self.file[field.clone()].copy_from_slice(&value.to_be_bytes()[8 - field.len()..]);
        self.structures.push(field);
    }

    /// Appends zeros until the file has at least this length.
    pub(super) fn pad_to(&mut self, length: usize) {
        self.file
            .append(&mut vec![0; length.saturating_sub(self.file.len())]);
    }

    fn allocate(&mut self) -> usize {
        let offset = self.file.len().next_multiple_of(self.cluster_size);
        self.pad_to(offset + self.cluster_size);
        offset
    }

    /// Returns where the L2 entry of a cluster is, and adds its table if that is missing.
    pub(super) fn entry(&mut self, number: usize) -> Range<usize> {
        let index = number * 8 / self.cluster_size;
        let known = self.tables.get(&index).copied();
        let table = known.unwrap_or_else(|| self.allocate());
        if self.tables.insert(index, table).is_none() {
            let at = 2 * self.cluster_size + index * 8;
            self.set(at..at + 8, COPIED_FLAG | table as u64);
        }
        let at = table + number * 8 % self.cluster_size;
        at..at + 8
    }

    pub(super) fn add_plain(&mut self, number: usize, data: &[u8], flags: u64) {
        let entry = self.entry(number);
        let offset = self.allocate();
        self.file[offset..].copy_from_slice(data);
        self.set(entry, flags | offset as u64);
    }

    pub(super) fn add_compressed(&mut self, number: usize, data: &[u8]) {
        let entry = self.entry(number);
        let mut stream = match self.compression {
            Compression::Zstd => zstd::bulk::compress(data, 1).unwrap(),
            Compression::Deflate => {
                let mut encoder = DeflateEncoder::new(Vec::new(), flate2::Compression::fast());
                encoder.write_all(data).unwrap();
                encoder.finish().unwrap()
            }
        };
        let offset = self.file.len();
        self.file.append(&mut stream);
        self.structures.push(offset..self.file.len());
        let more_sectors = ((self.file.len() - 1) / 512 - offset / 512) as u64;
        let offset_bits = 70 - self.cluster_size.ilog2();
        self.set(
            entry,
            COMPRESSED_FLAG | (more_sectors << offset_bits) | offset as u64,
        );
    }
}
