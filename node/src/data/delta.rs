//! Image data for who has some of its chunks already: one entry for each chunk, in order. Numbers are little-endian.
//!
//! ```text
//! 0                                        zeros
//! 1  name [32]  the bytes of the chunk     sent
//! 2  name [32]  image id [16]  index u32   the same as that chunk of that image
//! 3  length u64  so many bytes             bare: the rest of a chunk, or data whose names are not known
//! ```
//!
//! The size of the image is told beside it, and says how many entries there are and how long each chunk is.

use bytes::Bytes;
use glimpse_cache::ChunkName;
use glimpse_registry::image::ImageId;

/// That of a part of an upload that is a delta of the data from its offset on.
pub(crate) const MEDIA_TYPE: &str = "application/vnd.glimpse.delta";

/// Where a chunk comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Entry {
    Zeros,
    /// Its bytes follow.
    Sent(ChunkName),
    Held(ChunkName, Holder),
    /// So many bytes follow, whatever chunks they are of.
    Bare(u64),
}

/// A chunk of an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Holder {
    pub(crate) image: ImageId,
    pub(crate) index: u32,
}

impl Entry {
    /// Without the bytes of the chunk.
    pub(crate) fn encode(self) -> Bytes {
        match self {
            Self::Zeros => vec![0],
            Self::Sent(name) => [&[1][..], &name.0].concat(),
            Self::Held(name, Holder { image, index }) => {
                [&[2][..], &name.0, &image.0, &index.to_le_bytes()].concat()
            }
            Self::Bare(length) => [&[3][..], &length.to_le_bytes()].concat(),
        }
        .into()
    }

    /// How many bytes follow the first one; `None`: no entry begins so.
    pub(crate) fn rest(first: u8) -> Option<usize> {
        [0, 32, 52, 8].get(usize::from(first)).copied()
    }

    /// Of those bytes.
    pub(crate) fn decode(first: u8, rest: &[u8]) -> Option<Self> {
        if first == 0 {
            return Some(Self::Zeros);
        }
        if first == 3 {
            return Some(Self::Bare(u64::from_le_bytes(rest.try_into().ok()?)));
        }
        let (name, rest) = rest.split_first_chunk()?;
        if first == 1 {
            return Some(Self::Sent(ChunkName(*name)));
        }
        let (image, index) = rest.split_first_chunk()?;
        let holder = Holder {
            image: ImageId(*image),
            index: u32::from_le_bytes(index.try_into().ok()?),
        };
        Some(Self::Held(ChunkName(*name), holder))
    }
}
