//! Chunk size, the mapping of byte ranges to chunks, and chunk digests. A chunk of all zeros has no digest and is never
//! stored.

use std::{
    fmt,
    hash::{Hash, Hasher},
    ops::Range,
};

use bytes::Bytes;
use glimpse_base::sparse::is_zero;

use crate::chunk_hasher::ChunkHasher;

/// Bytes of image data in one chunk (the last of an image may be shorter).
pub const CHUNK_SIZE: u32 = 1 << 20;

/// Returns the length of the chunk at `index` in an image of `length` bytes, or 0 past the end.
pub fn chunk_len(length: u64, index: u32) -> u32 {
    let left = length.saturating_sub(chunk_offset(index));
    u32::try_from(left).map_or(CHUNK_SIZE, |left| left.min(CHUNK_SIZE))
}

/// Returns the offset of the first byte of the chunk at `index`.
pub fn chunk_offset(index: u32) -> u64 {
    u64::from(index) * u64::from(CHUNK_SIZE)
}

/// Returns the index of the chunk that contains the byte at `offset`.
pub fn chunk_index(offset: u64) -> u32 {
    u32::try_from(offset / u64::from(CHUNK_SIZE)).unwrap_or(u32::MAX)
}

/// Returns the indexes of the chunks that overlap a byte range.
pub fn overlapping_chunks(range: &Range<u64>) -> Range<u32> {
    if range.is_empty() {
        0..0
    } else {
        chunk_index(range.start)..chunk_index(range.end - 1).saturating_add(1)
    }
}

/// Returns the part of the `len`-byte chunk at `index` that a byte range of the image covers.
pub fn range_in_chunk(range: &Range<u64>, index: u32, len: usize) -> Range<usize> {
    let clamp = |offset: u64| offset.saturating_sub(chunk_offset(index)).min(len as u64) as usize;
    clamp(range.start)..clamp(range.end)
}

/// A shared chunk of zeros, used for serving and for comparisons.
pub(crate) static ZEROS: [u8; CHUNK_SIZE as usize] = [0; CHUNK_SIZE as usize];

/// The digest that identifies a chunk: the BLAKE3 hash of its bytes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ChunkName(pub [u8; 32]);

impl Hash for ChunkName {
    /// Hashes only a prefix: the digest is already uniformly distributed.
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.short_digest());
    }
}

/// A manifest's entry for one chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ChunkRef {
    /// A chunk of all zeros, which is never stored.
    Zero,
    /// Any other chunk, identified by its digest.
    Data(ChunkName),
}

impl ChunkName {
    /// Computes the digest of the concatenation of `pieces`.
    pub fn of<T: AsRef<[u8]>>(pieces: impl IntoIterator<Item = T>) -> Self {
        let mut hasher = ChunkHasher::default();
        for piece in pieces {
            hasher.update(piece.as_ref());
        }
        Self(hasher.finish())
    }

    /// Returns the first 64 bits of the digest, for uses where a collision is harmless.
    pub(crate) fn short_digest(self) -> u64 {
        self.0
            .first_chunk()
            .map_or(0, |bytes| u64::from_le_bytes(*bytes))
    }
}

impl ChunkRef {
    /// Returns the chunk's digest, or `None` for a chunk of zeros.
    pub fn name(self) -> Option<ChunkName> {
        match self {
            Self::Data(name) => Some(name),
            Self::Zero => None,
        }
    }

    /// Computes the manifest entry for the chunk made of `pieces`.
    pub fn from_pieces(pieces: &[Bytes]) -> Self {
        if pieces.iter().all(|piece| is_zero(piece)) {
            Self::Zero
        } else {
            Self::Data(ChunkName::of(pieces))
        }
    }
}

impl fmt::Debug for ChunkName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", blake3::Hash::from_bytes(self.0).to_hex())
    }
}

/// Returns a fast hash of `bytes` (XXH3). Anyone can construct a collision, so it must never replace a digest.
pub fn fingerprint(bytes: &[u8]) -> u64 {
    twox_hash::XxHash3_64::oneshot(bytes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn chunk_parts_cover_whole_range(
            length in 1..(5 * u64::from(CHUNK_SIZE)),
            a: u64,
            b: u64,
        ) {
            let (a, b) = (a % length, b % length);
            let wanted = a.min(b)..a.max(b) + 1;
            let mut rest = wanted.clone();
            while !rest.is_empty() {
                let index = chunk_index(rest.start);
                let begin = u64::from(index) * u64::from(CHUNK_SIZE);
                let len = (length - begin).min(u64::from(CHUNK_SIZE));
                let part = range_in_chunk(&rest, index, usize::try_from(len).unwrap());
                prop_assert!(!part.is_empty());
                prop_assert_eq!(begin + part.start as u64, rest.start);
                prop_assert!(part.end as u64 <= len);
                rest.start += part.len() as u64;
                prop_assert!(rest.start <= wanted.end);
            }
            prop_assert_eq!(rest.start, wanted.end);
        }
    }

    #[test]
    fn range_is_clamped_to_short_chunk() {
        let size = u64::from(CHUNK_SIZE);
        assert_eq!(range_in_chunk(&(10..20), 0, 15), 10..15);
        assert!(range_in_chunk(&(10..20), 0, 10).is_empty());
        assert!(range_in_chunk(&(10..20), 0, 3).is_empty());
        assert_eq!(range_in_chunk(&(size + 1..size + 3), 1, 1 << 20), 1..3);
    }
}
