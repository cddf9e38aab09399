//! Chunk size and chunk digests. A chunk of all zeros has no digest and is never stored.

use std::{
    fmt,
    hash::{Hash, Hasher},
};

use bytes::Bytes;

/// Bytes of image data in one chunk (the last of an image may be shorter).
pub const CHUNK_SIZE: u32 = 1 << 20;

/// Returns the length of the chunk at `index` in an image of `length` bytes, or 0 past the end.
pub fn chunk_len(length: u64, index: u32) -> u32 {
    let start = u64::from(index) * u64::from(CHUNK_SIZE);
    let left = length.saturating_sub(start);
    u32::try_from(left).map_or(CHUNK_SIZE, |left| left.min(CHUNK_SIZE))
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
        let mut hasher = blake3::Hasher::new();
        for piece in pieces {
            hasher.update(piece.as_ref());
        }
        Self(*hasher.finalize().as_bytes())
    }

    /// Returns the first 64 bits of the digest, for uses where a collision is harmless.
    pub(crate) fn short_digest(self) -> u64 {
        self.0
            .first_chunk()
            .map_or(0, |bytes| u64::from_le_bytes(*bytes))
    }
}

impl ChunkRef {
    /// Computes the manifest entry for the chunk made of `pieces`.
    pub(crate) fn from_pieces(pieces: &[Bytes]) -> Self {
        match pieces.iter().all(|piece| is_zero(piece)) {
            true => Self::Zero,
            false => Self::Data(ChunkName::of(pieces)),
        }
    }
}

impl fmt::Debug for ChunkName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", blake3::Hash::from_bytes(self.0).to_hex())
    }
}

/// Whether all bytes are zero.
pub(crate) fn is_zero(data: &[u8]) -> bool {
    // Slices are compared by memcmp, which is fast in every build.
    data.chunks(ZEROS.len())
        .all(|part| ZEROS.get(..part.len()) == Some(part))
}
