//! Parses the header of a qcow2 file. It validates nothing but the magic number, because each caller has its own rules
//! for what it accepts.

use std::ops::Range;

use super::Qcow2Error::{self, Invalid};
use crate::capture::{be32, bytes_at};

pub(super) const MAGIC: &[u8] = b"QFI\xfb";

/// Where the header's big-endian fields are.
pub(super) mod field {
    use std::ops::Range;

    pub(crate) const VERSION: Range<usize> = 4..8;
    pub(crate) const BACKING_FILE_OFFSET: Range<usize> = 8..16;
    pub(crate) const BACKING_FILE_SIZE: Range<usize> = 16..20;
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

/// Where version 1 has its cluster bits and its L2 bits.
const V1_TABLE_BITS: usize = 32;

/// The bits of the incompatible features.
pub(crate) mod feature {
    pub(crate) const DIRTY: u64 = 1;
    pub(crate) const CORRUPT: u64 = 1 << 1;
    pub(crate) const DATA_FILE: u64 = 1 << 2;
    pub(crate) const COMPRESSION_TYPE: u64 = 1 << 3;
    pub(crate) const EXTENDED_L2: u64 = 1 << 4;
}

const END_OF_EXTENSIONS: u64 = 0;
const BACKING_FORMAT_EXTENSION: u64 = 0xe279_2aca;

/// The fields of a header. In version 2, those that version 3 has added hold the values that the specification implies.
///
/// Version 1 has only the backing file, the size and the L1 table's offset in the same places.
pub struct Header<'a> {
    bytes: &'a [u8],
    pub(crate) version: u64,
    pub(crate) backing_file_offset: u64,
    backing_file_size: u64,
    pub(crate) cluster_bits: u64,
    /// The size of the virtual disk in bytes.
    pub(crate) size: u64,
    pub(crate) crypt_method: u64,
    pub(crate) l1_size: u64,
    pub(crate) l1_table_offset: u64,
    pub(crate) refcount_table_offset: u64,
    pub(crate) refcount_table_clusters: u64,
    pub(crate) snapshot_count: u64,
    pub(crate) snapshots_offset: u64,
    pub(crate) incompatible_features: u64,
    pub(crate) compatible_features: u64,
    pub(crate) autoclear_features: u64,
    pub(crate) refcount_order: u64,
    /// The length of the header without its extensions.
    pub(crate) length: usize,
    pub(crate) compression_type: u64,
}

impl<'a> Header<'a> {
    /// Parses the start of a file. Returns `None` if it lacks the magic number. As in QEMU, fields past the end of
    /// `bytes` are zero.
    pub fn parse(bytes: &'a [u8]) -> Option<Self> {
        if !bytes.starts_with(MAGIC) {
            return None;
        }
        let version = read_field(bytes, field::VERSION);
        let (length, refcount_order, v3_bytes) = if version == 2 {
            // Version 2 has its extensions where version 3 has more fields.
            (field::SNAPSHOTS_OFFSET.end, 4, &bytes[..0])
        } else {
            let length = read_field(bytes, field::HEADER_LENGTH) as usize;
            (length, read_field(bytes, field::REFCOUNT_ORDER), bytes)
        };
        Some(Self {
            bytes,
            version,
            backing_file_offset: read_field(bytes, field::BACKING_FILE_OFFSET),
            backing_file_size: read_field(bytes, field::BACKING_FILE_SIZE),
            cluster_bits: read_field(bytes, field::CLUSTER_BITS),
            size: read_field(bytes, field::SIZE),
            crypt_method: read_field(bytes, field::CRYPT_METHOD),
            l1_size: read_field(bytes, field::L1_SIZE),
            l1_table_offset: read_field(bytes, field::L1_TABLE_OFFSET),
            refcount_table_offset: read_field(bytes, field::REFCOUNT_TABLE_OFFSET),
            refcount_table_clusters: read_field(bytes, field::REFCOUNT_TABLE_CLUSTERS),
            snapshot_count: read_field(bytes, field::SNAPSHOT_COUNT),
            snapshots_offset: read_field(bytes, field::SNAPSHOTS_OFFSET),
            incompatible_features: read_field(v3_bytes, field::INCOMPATIBLE_FEATURES),
            compatible_features: read_field(v3_bytes, field::COMPATIBLE_FEATURES),
            autoclear_features: read_field(v3_bytes, field::AUTOCLEAR_FEATURES),
            refcount_order,
            length,
            // The header may end before this field.
            compression_type: read_field(
                &bytes[..length.min(bytes.len())],
                field::COMPRESSION_TYPE,
            ),
        })
    }

    /// Returns the path of the backing file, if there is one and it lies within the parsed bytes.
    pub fn backing_file(&self) -> Option<&'a [u8]> {
        if self.backing_file_offset == 0 {
            return None;
        }
        let offset = usize::try_from(self.backing_file_offset).ok()?;
        self.bytes
            .get(offset..)?
            .get(..self.backing_file_size as usize)
    }

    /// Returns the format that the file expects of its backing file, if a header extension names it.
    pub fn backing_format(&self) -> Option<&'a [u8]> {
        self.find_extension(self.bytes, |kind| kind == BACKING_FORMAT_EXTENSION)
            .ok()?
    }

    /// Returns the data of the first header extension whose type is wanted. Fails if the extensions up to that one do
    /// not fit in `start`, which is the start of the file.
    pub(super) fn find_extension<'b>(
        &self,
        start: &'b [u8],
        is_wanted: fn(u64) -> bool,
    ) -> Result<Option<&'b [u8]>, Qcow2Error> {
        let mut at = self.length;
        loop {
            let kind = be32(start, at).ok_or(Invalid("header"))?;
            let length = be32(start, at + 4).ok_or(Invalid("header"))? as usize;
            at += 8;
            let data = start[at..]
                .get(..length)
                .ok_or(Invalid("header extension"))?;
            if kind == END_OF_EXTENSIONS {
                return Ok(None);
            }
            if is_wanted(kind) {
                return Ok(Some(data));
            }
            at += length.next_multiple_of(8);
        }
    }

    /// Returns the cluster bits and the L2 bits of a version 1 header, or `None` for any other version.
    pub(crate) fn v1_table_bits(&self) -> Option<[u8; 2]> {
        if self.version == 1 {
            bytes_at(self.bytes, V1_TABLE_BITS)
        } else {
            None
        }
    }
}

fn read_field(bytes: &[u8], field: Range<usize>) -> u64 {
    field.fold(0, |value, at| {
        (value << 8) | u64::from(bytes.get(at).copied().unwrap_or(0))
    })
}
