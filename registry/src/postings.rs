//! Defines the bitmap indexes, which map each value to the image rows that have it. The `indexing` module keeps them up
//! to date.
//!
//! A posting is one index entry: a key and a bitmap of image rows. The key consists of a kind (the indexed attribute),
//! one or two values in an order-preserving encoding, and a chunk number. A chunk covers the 65,536 rows that share
//! their upper 16 bits. One table therefore serves both filters (the bitmaps of one value) and sorting (the keys of one
//! kind, in order), and a page of a listing reads only what it needs.
//!
//! Numbers that support range filters are indexed as bit slices, with one bitmap per bit position. A range query then
//! takes a few set operations, however many rows it matches.

use std::ops::RangeInclusive;

use glimpse_model::{
    image::{Image, MemberStatus, Visibility},
    query::{NumberColumn, SortKey, TextColumn},
    status::Status,
};
use glimpse_replication::Fault;
use roaring::RoaringBitmap;

use crate::{
    changes::Key,
    encoding::{append_checksum, fault, verify_checksum},
};

/// The attribute that a posting indexes. The discriminants are stored on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub(crate) enum Kind {
    /// Every image that can appear in a listing.
    All = 0,
    Owner = 1,
    Visibility = 2,
    Status = 3,
    /// Contains only hidden images.
    Hidden = 4,
    /// Contains only protected images.
    Protected = 5,
    Name = 6,
    DiskFormat = 7,
    ContainerFormat = 8,
    Checksum = 9,
    OsHashAlgo = 10,
    OsHashValue = 11,
    Tag = 12,
    /// Keyed by property name, then value.
    Property = 13,
    /// Keyed by project, then member status. Members are indexed whatever the image's visibility.
    Member = 14,
    /// Keyed by the exact size, for sorting.
    Size = 15,
    /// Keyed by the update time in microseconds, for sorting.
    UpdatedAt = 16,
    /// Bit slices of the size. Bit [`PRESENT_BIT`] marks values that are not null.
    SizeBits = 17,
    VirtualSizeBits = 18,
    MinDiskBits = 19,
    MinRamBits = 20,
    /// Bit slices of the update time in whole seconds.
    UpdatedAtBits = 21,
}

/// The extra bit position, after a number's 64 bits, whose bitmap contains the rows in which the number is not null.
pub(crate) const PRESENT_BIT: u8 = 64;

/// Rows per chunk.
const CHUNK_ROWS: u32 = 1 << 16;

/// Maximum length in bytes of a value that is stored in full in an index key. A longer value is replaced by its prefix
/// and hash, and no longer sorts correctly. Image names are never truncated: listings sort by them, and unlike the
/// other sortable text, they are not validated here.
const MAX_UNTRUNCATED_VALUE_BYTES: usize = 255;
/// Number of leading bytes of a truncated value that are kept before its hash.
const TRUNCATED_PREFIX_BYTES: usize = MAX_UNTRUNCATED_VALUE_BYTES / 2;
/// Keys shorter than this contain no truncated value, so two different values never share such a key.
pub(crate) const MIN_TRUNCATED_KEY_BYTES: usize = TRUNCATED_PREFIX_BYTES + blake3::OUT_LEN;

/// Identifies the index bitmap for one value of one attribute. Appending a chunk number gives a full table key.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Posting(Key);

impl Posting {
    /// Returns the posting for an index that is a single bitmap, such as that of all hidden images.
    pub(crate) fn from_kind(kind: Kind) -> Self {
        Self(Key::from([kind as u8]))
    }

    /// Returns the posting for a value, which may be text, a big-endian number or empty.
    pub(crate) fn value(kind: Kind, value: &[u8]) -> Self {
        Self::from_kind(kind).append_escaped_key_part(value)
    }

    /// Returns the posting for a nullable value. Null sorts first.
    pub(crate) fn for_nullable_value(kind: Kind, value: Option<&[u8]>) -> Self {
        let Some(value) = value else {
            return Self::value(kind, &[]);
        };
        // The byte 1 marks a value that is not null, so that an empty value differs from null.
        Self(Key::from([kind as u8, 1])).append_escaped_key_part(value)
    }

    /// Returns the posting for a custom property with this value.
    pub(crate) fn property(name: &str, value: &str) -> Self {
        Self::from_kind(Kind::Property)
            .append_value_hashed_if_long(name.as_bytes())
            .append_value_hashed_if_long(value.as_bytes())
    }

    /// Returns the posting for a member project with this status.
    pub(crate) fn member(project: &str, status: MemberStatus) -> Self {
        Self::from_kind(Kind::Member)
            .append_value_hashed_if_long(project.as_bytes())
            .append_escaped_key_part(status.as_str().as_bytes())
    }

    /// Returns the posting for a tag.
    pub(crate) fn tag(tag: &str) -> Self {
        Self::from_kind(Kind::Tag).append_value_hashed_if_long(tag.as_bytes())
    }

    /// Returns the posting for the images in which this bit of the numeric attribute `kind` is set.
    pub(crate) fn for_numeric_bit(kind: Kind, bit: u8) -> Self {
        Self::value(kind, &[bit])
    }

    /// Returns true if the posting indexes one bit of a numeric attribute.
    pub(crate) fn is_numeric_bit_index(&self) -> bool {
        let kinds = Kind::SizeBits as u8..=Kind::UpdatedAtBits as u8;
        self.0.first().is_some_and(|kind| kinds.contains(kind))
    }

    /// Returns the posting for a value of a text column.
    pub(crate) fn for_text_column(column: TextColumn, value: &str) -> Self {
        Self::for_nullable_value(text_index_kind(column), Some(value.as_bytes()))
    }

    /// Returns the posting for an owner, or for images without one.
    pub(crate) fn owner(owner: Option<&str>) -> Self {
        Self::for_nullable_value(Kind::Owner, owner.map(str::as_bytes))
    }

    /// Returns the posting for a visibility.
    pub(crate) fn visibility(visibility: Visibility) -> Self {
        Self::value(Kind::Visibility, visibility.as_str().as_bytes())
    }

    /// Returns the posting for a status. It uses the status name, because listings sort statuses by name.
    pub(crate) fn status(status: Status) -> Self {
        Self::value(Kind::Status, status.as_str().as_bytes())
    }

    /// Extracts the posting from a full key by removing the chunk number.
    pub(crate) fn from_key(key: &[u8]) -> Option<Self> {
        key.split_last_chunk::<2>()
            .map(|(posting, _)| Self(Key::from(posting)))
    }

    /// Extracts the text from the full key of a text column: the inverse of [`Posting::for_text_column`].
    pub(crate) fn text_from_key(key: &[u8]) -> Option<String> {
        let (posting, _chunk) = key.split_last_chunk::<2>()?;
        let [_kind, 1, escaped @ .., 0, 0] = posting else {
            return None;
        };
        // Undo the escaping by dropping every 0xff: UTF-8 never contains that byte, so it can only follow a zero byte.
        let bytes = escaped.iter().copied().filter(|byte| *byte != 0xff);
        String::from_utf8(bytes.collect()).ok()
    }

    /// Returns the full key of this posting's bitmap for one chunk.
    pub(crate) fn bitmap_chunk_table_key(&self, chunk: u16) -> Key {
        let mut key = self.0.clone();
        key.extend_from_slice_copy(&chunk.to_be_bytes());
        key
    }

    /// Appends a value and a terminator. Zero bytes in the value are escaped, so that no encoded value is a prefix of
    /// another and byte order matches value order.
    fn append_escaped_key_part(mut self, value: &[u8]) -> Self {
        for (index, part) in value.split(|byte| *byte == 0).enumerate() {
            if index > 0 {
                self.0.extend_from_slice_copy(&[0, 0xff]);
            }
            self.0.extend_from_slice_copy(part);
        }
        self.0.extend_from_slice_copy(&[0, 0]);
        self
    }

    fn append_value_hashed_if_long(self, value: &[u8]) -> Self {
        if value.len() <= MAX_UNTRUNCATED_VALUE_BYTES {
            return self.append_escaped_key_part(value);
        }
        let (head, _) = value.split_at(TRUNCATED_PREFIX_BYTES);
        self.append_escaped_key_part(&[head, blake3::hash(value).as_bytes().as_slice()].concat())
    }
}

/// Returns the kind under which a text column is indexed.
pub(crate) const fn text_index_kind(column: TextColumn) -> Kind {
    match column {
        TextColumn::Name => Kind::Name,
        TextColumn::Owner => Kind::Owner,
        TextColumn::DiskFormat => Kind::DiskFormat,
        TextColumn::ContainerFormat => Kind::ContainerFormat,
        TextColumn::Checksum => Kind::Checksum,
        TextColumn::OsHashAlgo => Kind::OsHashAlgo,
        TextColumn::OsHashValue => Kind::OsHashValue,
    }
}

/// Returns the kind under which a numeric column is indexed.
pub(crate) const fn number_index_kind(column: NumberColumn) -> Kind {
    match column {
        NumberColumn::Size => Kind::SizeBits,
        NumberColumn::VirtualSize => Kind::VirtualSizeBits,
        NumberColumn::MinDisk => Kind::MinDiskBits,
        NumberColumn::MinRam => Kind::MinRamBits,
    }
}

/// Returns the index that orders images by this sort key, or `None` if the id table or the row order does that.
pub(crate) const fn sort_index_kind(key: SortKey) -> Option<Kind> {
    match key {
        SortKey::Name | SortKey::FoldedName => Some(Kind::Name),
        SortKey::Status => Some(Kind::Status),
        SortKey::ContainerFormat => Some(Kind::ContainerFormat),
        SortKey::DiskFormat => Some(Kind::DiskFormat),
        SortKey::Size => Some(Kind::Size),
        SortKey::UpdatedAt => Some(Kind::UpdatedAt),
        SortKey::Id | SortKey::CreatedAt => None,
    }
}

/// Returns an image's posting in the index for a sort key.
pub(crate) fn image_sort_index_key(kind: Kind, image: &Image) -> Posting {
    let a = &image.attributes;
    let text = |value: &Option<String>| {
        Posting::for_nullable_value(kind, value.as_ref().map(|v| v.as_bytes()))
    };
    if kind == Kind::Name {
        text(&a.name)
    } else if kind == Kind::ContainerFormat {
        text(&a.container_format)
    } else if kind == Kind::DiskFormat {
        text(&a.disk_format)
    } else if kind == Kind::Size {
        let size = image.size.map(u64::to_be_bytes);
        Posting::for_nullable_value(kind, size.as_ref().map(<[u8; 8]>::as_slice))
    } else if kind == Kind::UpdatedAt {
        Posting::value(kind, &image.updated_at.0.to_be_bytes())
    } else {
        Posting::status(image.status)
    }
}

/// Truncates a timestamp to whole seconds, the precision at which times are shown and compared.
pub(crate) const fn whole_seconds(time: glimpse_base::Timestamp) -> u64 {
    time.0 / 1_000_000
}

/// Returns the number of the chunk (a block of 65,536 image rows) that contains a row.
pub(crate) const fn bitmap_chunk_of_row(row: u32) -> u16 {
    (row / CHUNK_ROWS) as u16
}

/// Returns the range of rows in a chunk.
pub(crate) const fn bitmap_chunk_row_range(chunk: u16) -> RangeInclusive<u32> {
    let first = chunk as u32 * CHUNK_ROWS;
    first..=first + (CHUNK_ROWS - 1)
}

/// Verifies and decodes a stored bitmap.
pub(crate) fn decode_row_bitmap(bytes: &[u8]) -> Result<RoaringBitmap, Fault> {
    const WHAT: &str = "decoding an index";
    RoaringBitmap::deserialize_from(verify_checksum(WHAT, bytes)?).map_err(fault(WHAT))
}

/// Encodes a bitmap canonically: equal sets produce equal bytes, however they were built.
pub(crate) fn encode_row_bitmap(mut rows: RoaringBitmap) -> Result<Vec<u8>, Fault> {
    rows.remove_run_compression();
    rows.optimize();
    let mut encoded = Vec::with_capacity(rows.serialized_size() + size_of::<u32>());
    rows.serialize_into(&mut encoded)
        .map_err(fault("encoding an index"))?;
    Ok(append_checksum(encoded))
}
