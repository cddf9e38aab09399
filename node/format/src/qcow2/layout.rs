//! Validates a header for the reader. It also checks fields that reading does not need, where QEMU would refuse the
//! file for them.

use std::ops::{Range, RangeInclusive};

use super::{
    CHUNK_SIZE, ENTRY_BYTES,
    Qcow2Error::{self, Invalid, Unsupported},
    SECTOR_BYTES,
    compression::Compression,
    header::{Header, feature, field},
};

/// Clusters of 4 KiB to 1 MiB, so that a chunk consists of whole clusters.
const SUPPORTED_CLUSTER_BITS: RangeInclusive<u64> = 12..=20;
/// The size of the largest file on ext4. With clusters of 4 KiB, QEMU's limit on the L1 table allows half of it.
const MAX_DISK_BYTES: u64 = 16 << 40;

/// QEMU's own limits.
const MAX_L1_TABLE_BYTES: u64 = 32 << 20;
const MAX_REFCOUNT_TABLE_BYTES: u64 = 8 << 20;
const MAX_REFCOUNT_ORDER: u64 = 6;

const LAZY_REFCOUNTS_FEATURE: u64 = 1;
const UNSUPPORTED_FEATURES: [(u64, &str); 4] = [
    (feature::DIRTY, "the dirty flag"),
    (feature::CORRUPT, "the corrupt flag"),
    (feature::DATA_FILE, "a data file"),
    (feature::EXTENDED_L2, "extended L2 entries"),
];

const FEATURE_NAMES_EXTENSION: u64 = 0x6803_f857;

/// What the reader needs from a valid header.
#[derive(Debug, Clone)]
pub struct Layout {
    pub(super) file_size: u64,
    pub(super) version: u64,
    pub(super) cluster_bits: u64,
    /// The size of the virtual disk in bytes.
    pub(super) size: u64,
    pub(super) compression: Compression,
    /// Where the entries of the L1 table that the disk needs are in the file.
    pub(super) l1_table: Range<u64>,
}

impl Layout {
    /// Parses the first chunk of a file of `file_size` bytes.
    pub fn parse(start: &[u8], file_size: u64) -> Result<Self, Qcow2Error> {
        let header = Header::parse(start).ok_or(Invalid("header"))?;
        let Header {
            version,
            cluster_bits,
            size,
            ..
        } = header;
        require(
            matches!(version, 2 | 3),
            Unsupported("a version other than 2 or 3"),
        )?;
        require(
            header.backing_file_offset == 0,
            Unsupported("a backing file"),
        )?;
        require(header.crypt_method == 0, Unsupported("encryption"))?;
        require(header.snapshot_count == 0, Unsupported("snapshots"))?;

        require(
            SUPPORTED_CLUSTER_BITS.contains(&cluster_bits),
            Unsupported("clusters below 4 KiB or above 1 MiB"),
        )?;
        require(
            (1..=MAX_DISK_BYTES).contains(&size),
            Unsupported("a virtual size of 0 or above 16 TiB"),
        )?;
        require(
            size.is_multiple_of(SECTOR_BYTES),
            Unsupported("a virtual size that is not a multiple of 512"),
        )?;

        let cluster = start
            .get(..1_usize << cluster_bits)
            .ok_or(Invalid("header"))?;
        let compression = match version {
            2 => Compression::Deflate,
            _ => check_v3_fields(&header, cluster.len())?,
        };
        let unknown = header.find_extension(cluster, |kind| kind != FEATURE_NAMES_EXTENSION)?;
        require(
            unknown.is_none(),
            Unsupported("a header extension other than feature names"),
        )?;

        let mut layout = Self {
            file_size,
            version,
            cluster_bits,
            size,
            compression,
            l1_table: 0..0,
        };
        layout.l1_table = layout.locate_l1_table(&header)?;
        layout.check_refcount_and_snapshot_tables(&header)?;
        Ok(layout)
    }

    fn locate_l1_table(&self, header: &Header<'_>) -> Result<Range<u64>, Qcow2Error> {
        let offset = header.l1_table_offset;
        let length = header.l1_size * ENTRY_BYTES;
        let needed = self.table_count() * ENTRY_BYTES;
        let is_valid = (needed..=MAX_L1_TABLE_BYTES).contains(&length)
            && self.aligned_range(offset, length).is_some();
        require(is_valid, Invalid("L1 table"))?;
        Ok(offset..offset + needed)
    }

    fn check_refcount_and_snapshot_tables(&self, header: &Header<'_>) -> Result<(), Qcow2Error> {
        let offset = header.refcount_table_offset;
        let length = header.refcount_table_clusters * self.cluster_size();
        let is_valid = (1..=MAX_REFCOUNT_TABLE_BYTES).contains(&length)
            && self.aligned_range(offset, length).is_some();
        require(is_valid, Invalid("refcount table"))?;
        let snapshots = self.aligned_range(header.snapshots_offset, 0);
        require(snapshots.is_some(), Invalid("snapshot table"))
    }

    /// Returns the size of the qcow2 file in bytes.
    pub fn file_size(&self) -> u64 {
        self.file_size
    }

    /// Returns the size of the raw disk in bytes.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Returns the number of raw chunks.
    pub fn chunk_count(&self) -> u32 {
        self.size.div_ceil(CHUNK_SIZE) as u32
    }

    /// Returns the bytes of the disk that are in a raw chunk.
    pub fn chunk_range(&self, index: u32) -> Range<u64> {
        let start = u64::from(index) * CHUNK_SIZE;
        start..(start + CHUNK_SIZE).min(self.size)
    }

    /// Returns the size of a cluster in bytes.
    pub fn cluster_size(&self) -> u64 {
        1 << self.cluster_bits
    }

    /// Returns the number of clusters in the virtual disk.
    pub(super) fn cluster_count(&self) -> u64 {
        self.size.div_ceil(self.cluster_size())
    }

    /// Returns the number of entries in an L2 table.
    pub(super) fn entries_per_l2_table(&self) -> u64 {
        self.cluster_size() / ENTRY_BYTES
    }

    /// Returns the range of `length` bytes at `offset`, if it starts at a cluster and lies within the file.
    pub(super) fn aligned_range(&self, offset: u64, length: u64) -> Option<Range<u64>> {
        let end = offset.checked_add(length)?;
        (offset.is_multiple_of(self.cluster_size()) && end <= self.file_size).then_some(offset..end)
    }
}

/// Checks the fields that version 3 has added, and returns the compression.
fn check_v3_fields(header: &Header<'_>, cluster_size: usize) -> Result<Compression, Qcow2Error> {
    let features = header.incompatible_features;
    for (bit, name) in UNSUPPORTED_FEATURES {
        require(features & bit == 0, Unsupported(name))?;
    }
    let others = (features & !feature::COMPRESSION_TYPE)
        | (header.compatible_features & !LAZY_REFCOUNTS_FEATURE)
        | header.autoclear_features;
    require(others == 0, Unsupported("bitmaps or unknown features"))?;
    let is_valid = (field::HEADER_LENGTH.end..=cluster_size).contains(&header.length)
        && header.length.is_multiple_of(8)
        && header.refcount_order <= MAX_REFCOUNT_ORDER;
    require(is_valid, Invalid("header"))?;
    match (features, header.compression_type) {
        (0, 0) => Ok(Compression::Deflate),
        (feature::COMPRESSION_TYPE, 1) => Ok(Compression::Zstd),
        _ => Err(Invalid("compression type")),
    }
}

fn require(condition: bool, otherwise: Qcow2Error) -> Result<(), Qcow2Error> {
    condition.then_some(()).ok_or(otherwise)
}
