//! A fast checksum of a chunk, taken when its bytes are known to match the chunk's BLAKE3 digest. Until the process
//! exits, verifications compare this checksum instead, at a fifth of the cost.
//!
//! The seed is random and private to the process, so that colliding data cannot be crafted.

use std::{
    hash::{BuildHasher as _, Hasher as _, RandomState},
    sync::LazyLock,
};

use twox_hash::XxHash3_64;

static SEED: LazyLock<u64> = LazyLock::new(|| RandomState::new().hash_one(()));

/// Stands for the checksum of bytes that matched their digest, if none was taken. It equals no checksum, so the next
/// verification computes the digest and takes the checksum then.
pub(super) const DEFERRED: u64 = 1;

/// Computes the checksum of `pieces`. Never returns [`DEFERRED`], or 0, which means "no checksum".
pub(super) fn compute_checksum<T: AsRef<[u8]>>(pieces: &[T]) -> u64 {
    let mut sum = Checksum::new();
    for piece in pieces {
        sum.update(piece.as_ref());
    }
    sum.finish()
}

/// Computes the checksum of bytes that arrive in pieces.
pub(super) struct Checksum(XxHash3_64);

impl Checksum {
    pub(super) fn new() -> Self {
        Self(XxHash3_64::with_seed(*SEED))
    }

    pub(super) fn update(&mut self, piece: &[u8]) {
        self.0.write(piece);
    }

    pub(super) fn finish(self) -> u64 {
        self.0.finish().max(DEFERRED + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksum_is_independent_of_piece_sizes() {
        let data: Vec<u8> = (0..100_000_u32).flat_map(u32::to_le_bytes).collect();
        let pieces: Vec<&[u8]> = data.chunks(7_777).collect();
        assert_eq!(compute_checksum(&[&data]), compute_checksum(&pieces));
        let mut other = data.clone();
        other[200_000] ^= 1;
        assert_ne!(compute_checksum(&[&data]), compute_checksum(&[&other]));
    }
}
