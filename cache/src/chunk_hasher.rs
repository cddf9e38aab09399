//! Computes a chunk's digest from pieces of any size.
//!
//! BLAKE3 uses its widest vector instructions only for complete, aligned blocks of input. Reads from a socket have
//! arbitrary lengths, which can double the hashing time. This hasher therefore buffers each incomplete block.

/// The block size. BLAKE3 hashes 16 KiB in parallel with AVX-512, and 4 or 8 KiB with narrower instructions.
const BLOCK_BYTES: usize = 16 << 10;

/// An incremental hasher for one chunk.
#[derive(Default)]
pub struct ChunkHasher {
    /// The hash state of all complete blocks.
    hasher: blake3::Hasher,
    /// The bytes after the last whole block.
    partial: Vec<u8>,
}

impl ChunkHasher {
    /// Adds the next bytes of the chunk.
    pub fn update(&mut self, mut data: &[u8]) {
        if !self.partial.is_empty() {
            let (head, rest) = data.split_at(data.len().min(BLOCK_BYTES - self.partial.len()));
            self.partial.extend_from_slice(head);
            if self.partial.len() < BLOCK_BYTES {
                return;
            }
            self.hasher.update(&self.partial);
            self.partial.clear();
            data = rest;
        }
        let (blocks, rest) = data.as_chunks::<BLOCK_BYTES>();
        self.hasher.update(blocks.as_flattened());
        self.partial.extend_from_slice(rest);
    }

    /// Returns the digest of all bytes.
    pub fn finish(mut self) -> [u8; blake3::OUT_LEN] {
        self.hasher.update(&self.partial).finalize().into()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Returns lengths of up to three blocks, half of which are within one byte of a whole number of blocks.
    fn piece_length() -> impl Strategy<Value = usize> {
        let near_boundary =
            |(blocks, extra): (usize, usize)| (blocks * BLOCK_BYTES + extra).saturating_sub(1);
        prop_oneof![
            0..3 * BLOCK_BYTES,
            (0..3_usize, 0..3_usize).prop_map(near_boundary)
        ]
    }

    proptest! {
        #[test]
        fn digest_is_independent_of_piece_sizes(lengths in prop::collection::vec(piece_length(), 0..8)) {
            let mut data = vec![0; lengths.iter().sum()];
            blake3::Hasher::new().finalize_xof().fill(&mut data);
            let (mut hasher, mut rest) = (ChunkHasher::default(), data.as_slice());
            for length in lengths {
                hasher.update(rest.split_off(..length).unwrap());
            }
            prop_assert_eq!(blake3::hash(&data), hasher.finish());
        }
    }
}
