//! The bitmap indexes: which rows have which value. (`indexing` keeps them.)
//!
//! A posting is a key and a set of rows. The key is a kind, one or two values in an encoding whose
//! byte order is the order of the values, and the chunk: the upper half of the rows in the set
//! (65,536 rows each). One table thus answers filters (sets of one key), walks a sort key (keys of
//! one kind in order) and counts nothing that a page does not need.
//!
//! Numbers compared by size are posted as bit slices: one set per bit that is 1, so that a range
//! is a few set operations whatever it matches.

use std::ops::RangeInclusive;

use glimpse_replication::Fault;
use roaring::RoaringBitmap;

use crate::{
    changes::Key,
    encoding::{fault, sealed, unsealed},
    image::{Image, MemberStatus, Visibility},
    query::{NumberColumn, SortKey, TextColumn},
    status::Status,
};

/// What a posting is about. The numbers are on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub(crate) enum Kind {
    /// Every image that lists may show.
    All = 0,
    Owner = 1,
    Visibility = 2,
    Status = 3,
    /// Hidden ones only.
    Hidden = 4,
    /// Protected ones only.
    Protected = 5,
    Name = 6,
    DiskFormat = 7,
    ContainerFormat = 8,
    Checksum = 9,
    OsHashAlgo = 10,
    OsHashValue = 11,
    Tag = 12,
    /// Name, then value.
    Property = 13,
    /// Project, then status. Whatever the visibility.
    Member = 14,
    /// Number, for its order.
    Size = 15,
    /// Microseconds, for its order.
    UpdatedAt = 16,
    /// Bit slices; bit [`PRESENT`] marks those that are not null.
    SizeBits = 17,
    VirtualSizeBits = 18,
    MinDiskBits = 19,
    MinRamBits = 20,
    /// Of whole seconds.
    UpdatedAtBits = 21,
}

/// The slice that marks a number that is not null.
pub(crate) const PRESENT: u8 = 64;

/// Rows per chunk.
const CHUNK_ROWS: u32 = 1 << 16;

/// Longest value kept whole in a posting key. Longer ones are cut and told apart by a hash, which
/// costs their order; so names, the one text that is sorted by and not checked here, stay whole.
const WHOLE_VALUE: usize = 255;
/// What is kept of a longer one, before its hash.
const HEAD: usize = WHOLE_VALUE / 2;
/// Shorter keys have whole values only: no two values share one.
pub(crate) const SHORTEST_CUT: usize = HEAD + blake3::OUT_LEN;

/// A posting key without its chunk, under construction.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Posting(Key);

impl Posting {
    /// Of a kind without value.
    pub(crate) fn of(kind: Kind) -> Self {
        Self(Key::from_slice(&[kind as u8]))
    }

    /// Of a text, a number in big-endian, or nothing.
    pub(crate) fn value(kind: Kind, value: &[u8]) -> Self {
        Self::of(kind).part(value)
    }

    /// Of a text that may be null; null comes first.
    pub(crate) fn nullable(kind: Kind, value: Option<&[u8]>) -> Self {
        value.map_or_else(
            || Self::value(kind, &[]),
            |value| {
                // Where null has nothing.
                let mut marked = Self::of(kind);
                marked.0.push(1);
                marked.part(value)
            },
        )
    }

    /// Of a custom property.
    pub(crate) fn property(name: &str, value: &str) -> Self {
        Self::of(Kind::Property)
            .bounded(name.as_bytes())
            .bounded(value.as_bytes())
    }

    /// Of a membership.
    pub(crate) fn member(project: &str, status: MemberStatus) -> Self {
        Self::of(Kind::Member)
            .bounded(project.as_bytes())
            .part(status.as_str().as_bytes())
    }

    /// Of a tag.
    pub(crate) fn tag(tag: &str) -> Self {
        Self::of(Kind::Tag).bounded(tag.as_bytes())
    }

    /// Of a bit slice.
    pub(crate) fn bit(kind: Kind, bit: u8) -> Self {
        Self::value(kind, &[bit])
    }

    /// Whether it is a bit slice.
    pub(crate) fn is_bit(&self) -> bool {
        let kinds = Kind::SizeBits as u8..=Kind::UpdatedAtBits as u8;
        self.0.first().is_some_and(|kind| kinds.contains(kind))
    }

    /// Of a text column.
    pub(crate) fn text(column: TextColumn, value: &str) -> Self {
        Self::nullable(text_kind(column), Some(value.as_bytes()))
    }

    /// Of an owner.
    pub(crate) fn owner(owner: Option<&str>) -> Self {
        Self::nullable(Kind::Owner, owner.map(str::as_bytes))
    }

    /// Of a visibility.
    pub(crate) fn visibility(visibility: Visibility) -> Self {
        Self::value(Kind::Visibility, visibility.as_str().as_bytes())
    }

    /// Of a status. By name: that is what sorting by status sorts.
    pub(crate) fn status(status: Status) -> Self {
        Self::value(Kind::Status, status.as_str().as_bytes())
    }

    /// The posting that a whole key, chunk included, belongs to.
    pub(crate) fn of_key(key: &[u8]) -> Option<Self> {
        key.split_last_chunk::<2>()
            .map(|(posting, _)| Self(Key::from_slice(posting)))
    }

    /// The text in a whole key of a text column: the inverse of [`Posting::text`].
    pub(crate) fn text_in(key: &[u8]) -> Option<String> {
        let (posting, _chunk) = key.split_last_chunk::<2>()?;
        let [_kind, 1, escaped @ .., 0, 0] = posting else {
            return None;
        };
        // 0xff is not UTF-8, so it only occurs as the escape of a zero.
        let bytes = escaped.iter().copied().filter(|byte| *byte != 0xff);
        String::from_utf8(bytes.collect()).ok()
    }

    /// The key of one chunk.
    pub(crate) fn chunk(&self, chunk: u16) -> Key {
        let mut key = self.0.clone();
        key.extend_from_slice(&chunk.to_be_bytes());
        key
    }

    /// Appends a value and its end. A zero within is escaped, so that no value is the start of
    /// another and byte order stays the order of the values.
    fn part(mut self, value: &[u8]) -> Self {
        for (place, part) in value.split(|byte| *byte == 0).enumerate() {
            if place > 0 {
                self.0.extend_from_slice(&[0, 0xff]);
            }
            self.0.extend_from_slice(part);
        }
        self.0.extend_from_slice(&[0, 0]);
        self
    }

    fn bounded(self, value: &[u8]) -> Self {
        if value.len() <= WHOLE_VALUE {
            return self.part(value);
        }
        let (head, _) = value.split_at(HEAD);
        self.part(&[head, blake3::hash(value).as_bytes().as_slice()].concat())
    }
}

/// Where a text column is posted.
pub(crate) const fn text_kind(column: TextColumn) -> Kind {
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

/// Where a number column is posted, and whether it can be null.
pub(crate) const fn number_kind(column: NumberColumn) -> (Kind, bool) {
    match column {
        NumberColumn::Size => (Kind::SizeBits, true),
        NumberColumn::VirtualSize => (Kind::VirtualSizeBits, true),
        NumberColumn::MinDisk => (Kind::MinDiskBits, false),
        NumberColumn::MinRam => (Kind::MinRamBits, false),
    }
}

/// The postings in whose order a sort key walks; `None` where another table has that order.
pub(crate) const fn sort_kind(key: SortKey) -> Option<Kind> {
    match key {
        SortKey::Name => Some(Kind::Name),
        SortKey::Status => Some(Kind::Status),
        SortKey::ContainerFormat => Some(Kind::ContainerFormat),
        SortKey::DiskFormat => Some(Kind::DiskFormat),
        SortKey::Size => Some(Kind::Size),
        SortKey::UpdatedAt => Some(Kind::UpdatedAt),
        SortKey::Id | SortKey::CreatedAt => None,
    }
}

/// The posting of an image under a sort key that has one.
pub(crate) fn sort_posting(kind: Kind, image: &Image) -> Posting {
    let a = &image.attributes;
    let text =
        |value: &Option<String>| Posting::nullable(kind, value.as_ref().map(|v| v.as_bytes()));
    if kind == Kind::Name {
        text(&a.name)
    } else if kind == Kind::ContainerFormat {
        text(&a.container_format)
    } else if kind == Kind::DiskFormat {
        text(&a.disk_format)
    } else if kind == Kind::Size {
        let size = image.size.map(u64::to_be_bytes);
        Posting::nullable(kind, size.as_ref().map(<[u8; 8]>::as_slice))
    } else if kind == Kind::UpdatedAt {
        Posting::value(kind, &image.updated_at.0.to_be_bytes())
    } else {
        Posting::status(image.status)
    }
}

/// Whole seconds, as times are shown and compared.
pub(crate) const fn seconds(time: crate::image::Timestamp) -> u64 {
    time.0 / 1_000_000
}

/// The chunk of a row.
pub(crate) const fn chunk_of(row: u32) -> u16 {
    (row / CHUNK_ROWS) as u16
}

/// The rows of a chunk.
pub(crate) const fn chunk_rows(chunk: u16) -> RangeInclusive<u32> {
    let first = chunk as u32 * CHUNK_ROWS;
    first..=first + (CHUNK_ROWS - 1)
}

/// Decodes the set of a posting.
pub(crate) fn decode_rows(bytes: &[u8]) -> Result<RoaringBitmap, Fault> {
    const WHAT: &str = "decoding an index";
    RoaringBitmap::deserialize_from(unsealed(WHAT, bytes)?).map_err(fault(WHAT))
}

/// Encodes it. A set has one encoding, whatever its past.
pub(crate) fn encode_rows(mut rows: RoaringBitmap) -> Result<Vec<u8>, Fault> {
    rows.remove_run_compression();
    rows.optimize();
    let mut encoded = Vec::with_capacity(rows.serialized_size() + size_of::<u32>());
    rows.serialize_into(&mut encoded)
        .map_err(fault("encoding an index"))?;
    Ok(sealed(encoded))
}
