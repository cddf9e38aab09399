//! Parses a qcow2 header. It also checks fields that reading does not need, where QEMU would refuse the file for them.

use std::ops::{Range, RangeInclusive};

use bytes::Buf as _;

use super::{
    ENTRY_BYTES,
    Qcow2Error::{self, Invalid, Unsupported},
    SECTOR_BYTES,
    compression::Compression,
};

pub(super) const MAGIC: &[u8] = b"QFI\xfb";

/// Where the header's big-endian fields are.
pub(super) mod field {
    use std::ops::Range;

    pub(crate) const VERSION: Range<usize> = 4..8;
    pub(crate) const BACKING_FILE_OFFSET: Range<usize> = 8..16;
    pub(crate) const CLUSTER_BITS: Range<usize> = 20..24;
    pub(crate) const SIZE: Range<usize> = 24..32;
    pub(crate) const CRYPT_METHOD: Range<usize> = 32..36;
    pub(crate) const L1_SIZE: Range<usize> = 36..40;
    pub(crate) const L1_TABLE_OFFSET: Range<usize> = 40..48;
    pub(crate) const REFCOUNT_TABLE_OFFSET: Range<usize> = 48..56;
    pub(crate) const REFCOUNT_TABLE_CLUSTERS: Range<usize> = 56..60;
    pub(crate) const SNAPSHOT_COUNT: Range<usize> = 60..64;
    pub(crate) const SNAPSHOTS_OFFSET: Range<usize> = 64..72;
    pub(crate) const INCOMPATIBLE_FEATURES: Range<usize> = 72..80;
    pub(crate) const COMPATIBLE_FEATURES: Range<usize> = 80..88;
    pub(crate) const AUTOCLEAR_FEATURES: Range<usize> = 88..96;
    pub(crate) const REFCOUNT_ORDER: Range<usize> = 96..100;
    pub(crate) const HEADER_LENGTH: Range<usize> = 100..104;
    pub(crate) const COMPRESSION_TYPE: Range<usize> = 104..105;
}

/// Clusters of 4 KiB to 1 MiB, so that a chunk consists of whole clusters.
const SUPPORTED_CLUSTER_BITS: RangeInclusive<u64> = 12..=20;
/// With the limit on their number, this keeps the L2 tables within 32 MiB of memory.
const MAX_DISK_BYTES: u64 = 1 << 40;

/// QEMU's own limits.
const MAX_L1_TABLE_BYTES: u64 = 32 << 20;
const MAX_REFCOUNT_TABLE_BYTES: u64 = 8 << 20;
const MAX_REFCOUNT_ORDER: u64 = 6;

pub(super) const COMPRESSION_TYPE_FEATURE: u64 = 1 << 3;
const LAZY_REFCOUNTS_FEATURE: u64 = 1;
const UNSUPPORTED_FEATURES: [(u64, &str); 4] = [
    (1, "the dirty flag"),
    (1 << 1, "the corrupt flag"),
    (1 << 2, "a data file"),
    (1 << 4, "extended L2 entries"),
];

const END_OF_EXTENSIONS: u64 = 0;
const FEATURE_NAMES_EXTENSION: u64 = 0x6803_f857;

/// A valid header.
pub(super) struct Header {
    pub(super) file_size: u64,
    pub(super) version: u64,
    pub(super) cluster_bits: u64,
    /// The size of the virtual disk in bytes.
    pub(super) size: u64,
    pub(super) compression: Compression,
    /// Where the entries of the L1 table that the disk needs are in the file.
    pub(super) l1_table: Range<u64>,
}

impl Header {
    /// Parses the first chunk of a file of `file_size` bytes.
    pub(super) fn parse(start: &[u8], file_size: u64) -> Result<Self, Qcow2Error> {
        require(start.starts_with(MAGIC), Invalid("header"))?;
        let version = read_header_field(start, field::VERSION)?;
        require(
            matches!(version, 2 | 3),
            Unsupported("a version other than 2 or 3"),
        )?;
        for (field, feature) in [
            (field::BACKING_FILE_OFFSET, "a backing file"),
            (field::CRYPT_METHOD, "encryption"),
            (field::SNAPSHOT_COUNT, "snapshots"),
        ] {
            require(read_header_field(start, field)? == 0, Unsupported(feature))?;
        }

        let cluster_bits = read_header_field(start, field::CLUSTER_BITS)?;
        require(
            SUPPORTED_CLUSTER_BITS.contains(&cluster_bits),
            Unsupported("clusters below 4 KiB or above 1 MiB"),
        )?;
        let size = read_header_field(start, field::SIZE)?;
        require(
            (1..=MAX_DISK_BYTES).contains(&size),
            Unsupported("a virtual size of 0 or above 1 TiB"),
        )?;
        require(
            size.is_multiple_of(SECTOR_BYTES),
            Unsupported("a virtual size that is not a multiple of 512"),
        )?;

        let cluster = start
            .get(..1_usize << cluster_bits)
            .ok_or(Invalid("header"))?;
        let (length, compression) = match version {
            2 => (field::SNAPSHOTS_OFFSET.end, Compression::Deflate),
            _ => parse_v3_header_fields(cluster)?,
        };
        check_qcow2_header_extensions(cluster, length)?;

        let mut header = Self {
            file_size,
            version,
            cluster_bits,
            size,
            compression,
            l1_table: 0..0,
        };
        header.l1_table = header.locate_l1_table(cluster)?;
        header.check_refcount_and_snapshot_tables(cluster)?;
        Ok(header)
    }

    fn locate_l1_table(&self, cluster: &[u8]) -> Result<Range<u64>, Qcow2Error> {
        let offset = read_header_field(cluster, field::L1_TABLE_OFFSET)?;
        let length = read_header_field(cluster, field::L1_SIZE)? * ENTRY_BYTES;
        let needed = self.cluster_count().div_ceil(self.entries_per_l2_table()) * ENTRY_BYTES;
        let is_valid = (needed..=MAX_L1_TABLE_BYTES).contains(&length)
            && self.aligned_range(offset, length).is_some();
        require(is_valid, Invalid("L1 table"))?;
        Ok(offset..offset + needed)
    }

    fn check_refcount_and_snapshot_tables(&self, cluster: &[u8]) -> Result<(), Qcow2Error> {
        let offset = read_header_field(cluster, field::REFCOUNT_TABLE_OFFSET)?;
        let length =
            read_header_field(cluster, field::REFCOUNT_TABLE_CLUSTERS)? * self.cluster_size();
        let is_valid = (1..=MAX_REFCOUNT_TABLE_BYTES).contains(&length)
            && self.aligned_range(offset, length).is_some();
        require(is_valid, Invalid("refcount table"))?;
        let snapshots = self.aligned_range(read_header_field(cluster, field::SNAPSHOTS_OFFSET)?, 0);
        require(snapshots.is_some(), Invalid("snapshot table"))
    }

    pub(super) fn cluster_size(&self) -> u64 {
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

/// Checks the fields that version 3 has added. Returns the header's length and the compression.
fn parse_v3_header_fields(cluster: &[u8]) -> Result<(usize, Compression), Qcow2Error> {
    let features = read_header_field(cluster, field::INCOMPATIBLE_FEATURES)?;
    for (bit, feature) in UNSUPPORTED_FEATURES {
        require(features & bit == 0, Unsupported(feature))?;
    }
    let others = (features & !COMPRESSION_TYPE_FEATURE)
        | (read_header_field(cluster, field::COMPATIBLE_FEATURES)? & !LAZY_REFCOUNTS_FEATURE)
        | read_header_field(cluster, field::AUTOCLEAR_FEATURES)?;
    require(others == 0, Unsupported("bitmaps or unknown features"))?;
    let length = read_header_field(cluster, field::HEADER_LENGTH)? as usize;
    let is_valid = (field::HEADER_LENGTH.end..=cluster.len()).contains(&length)
        && length.is_multiple_of(8)
        && read_header_field(cluster, field::REFCOUNT_ORDER)? <= MAX_REFCOUNT_ORDER;
    require(is_valid, Invalid("header"))?;
    // The header may end before this field.
    let compression_type =
        read_header_field(&cluster[..length], field::COMPRESSION_TYPE).unwrap_or(0);
    match (features, compression_type) {
        (0, 0) => Ok((length, Compression::Deflate)),
        (COMPRESSION_TYPE_FEATURE, 1) => Ok((length, Compression::Zstd)),
        _ => Err(Invalid("compression type")),
    }
}

/// Checks the header extensions, which start at offset `at` of the first cluster.
fn check_qcow2_header_extensions(cluster: &[u8], mut at: usize) -> Result<(), Qcow2Error> {
    loop {
        let kind = read_header_field(cluster, at..at + 4)?;
        let length = read_header_field(cluster, at + 4..at + 8)? as usize;
        at += 8;
        require(length <= cluster.len() - at, Invalid("header extension"))?;
        match kind {
            END_OF_EXTENSIONS => return Ok(()),
            FEATURE_NAMES_EXTENSION => at += length.next_multiple_of(8),
            _ => return Err(Unsupported("a header extension other than feature names")),
        }
    }
}

fn read_header_field(bytes: &[u8], field: Range<usize>) -> Result<u64, Qcow2Error> {
    let mut bytes = bytes.get(field).ok_or(Invalid("header"))?;
    Ok(bytes.get_uint(bytes.len()))
}

fn require(condition: bool, otherwise: Qcow2Error) -> Result<(), Qcow2Error> {
    condition.then_some(()).ok_or(otherwise)
}
