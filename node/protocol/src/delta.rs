//! The delta format, which sends image data to a receiver that already has some of the chunks. There is one entry per
//! chunk, in order. Numbers are little-endian.
//!
//! ```text
//! 0                                          a chunk of zeros
//! 1  digest [32]  chunk bytes                a chunk that is sent inline
//! 2  digest [32]  image id [16]  index u32   a chunk that the receiver has in another image
//! 3  length u64   bytes                      raw data: the rest of a chunk, or data whose digests are unknown
//! 4  digest [32]  image id [16]  frame       a chunk as a frame, which may be a block delta against that image
//! ```
//!
//! [`crate::batch`] defines frames. Only a receiver that announces block deltas ([`crate::delta_base`]) accepts them.
//!
//! The image size is sent separately. It determines the number of entries and the length of each chunk.

use bytes::Bytes;
use glimpse_base::ImageId;
use glimpse_cache::ChunkName;

/// Media type of an upload part that carries a delta of the data from the part's offset onward.
pub const MEDIA_TYPE: &str = "application/vnd.glimpse.delta";

/// One entry of a delta, which says where the receiver gets the data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeltaEntry {
    /// The chunk consists of zeros, so no bytes follow.
    Zeros,
    /// The bytes of the chunk with this digest follow the entry.
    Inline(ChunkName),
    /// The receiver already has the chunk with this digest, in the image and at the index that the address gives.
    Reference(ChunkName, ChunkAddress),
    /// This many raw bytes follow, regardless of chunk boundaries.
    Raw(u64),
    /// A frame with the chunk that has this digest follows. A block delta in it refers to this base image.
    Frame(ChunkName, ImageId),
}

/// Identifies a chunk by an image that contains it and its index there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChunkAddress {
    /// The image that contains the chunk.
    pub image: ImageId,
    /// The chunk's position in the image that contains it, counted in chunks from 0.
    pub index: u32,
}

impl DeltaEntry {
    /// Encodes the entry, without any data that follows it.
    pub fn encode(self) -> Bytes {
        match self {
            Self::Zeros => vec![0],
            Self::Inline(name) => [&[1][..], &name.0].concat(),
            Self::Reference(name, ChunkAddress { image, index }) => {
                [&[2][..], &name.0, &image.0, &index.to_le_bytes()].concat()
            }
            Self::Raw(length) => [&[3][..], &length.to_le_bytes()].concat(),
            Self::Frame(name, base) => [&[4][..], &name.0, &base.0].concat(),
        }
        .into()
    }

    /// Returns how many bytes of an entry follow its tag byte `first`, or `None` for an unknown tag.
    pub fn remaining_len(first: u8) -> Option<usize> {
        [0, 32, 52, 8, 48].get(usize::from(first)).copied()
    }

    /// Decodes an entry from its tag byte and its remaining bytes.
    pub fn decode(first: u8, rest: &[u8]) -> Option<Self> {
        if first == 0 {
            return Some(Self::Zeros);
        }
        if first == 3 {
            return Some(Self::Raw(u64::from_le_bytes(rest.try_into().ok()?)));
        }
        let (name, rest) = rest.split_first_chunk()?;
        if first == 1 {
            return Some(Self::Inline(ChunkName(*name)));
        }
        let (image, index) = rest.split_first_chunk()?;
        if first == 4 {
            return Some(Self::Frame(ChunkName(*name), ImageId(*image)));
        }
        let holder = ChunkAddress {
            image: ImageId(*image),
            index: u32::from_le_bytes(index.try_into().ok()?),
        };
        Some(Self::Reference(ChunkName(*name), holder))
    }
}
