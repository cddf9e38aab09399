//! Computes an image's manifest from a stream of data, without buffering the data.

use glimpse_base::sparse::is_zero;

use crate::{
    chunk::{CHUNK_SIZE, ChunkName, ChunkRef, ZEROS},
    chunk_hasher::ChunkHasher,
    manifest::Manifest,
};

/// Computes a manifest from image data that arrives in pieces of any size.
#[derive(Default)]
pub struct ManifestBuilder {
    manifest: Manifest,
    /// Bytes of the current chunk received so far.
    filled: usize,
    /// Hasher for the current chunk, created at its first nonzero piece. Zeros before that are only counted, so a chunk
    /// of all zeros is never hashed.
    hasher: Option<Box<ChunkHasher>>,
}

impl ManifestBuilder {
    /// Creates a builder that has received no data.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds the next bytes of the image.
    pub fn update(&mut self, mut data: &[u8]) {
        while !data.is_empty() {
            let room = ZEROS.len() - self.filled;
            let (piece, rest) = data.split_at(room.min(data.len()));
            self.append_piece(piece);
            if self.filled == ZEROS.len() {
                self.end_chunk();
            }
            data = rest;
        }
    }

    /// Completes the last chunk and returns the manifest.
    pub fn finish(mut self) -> Manifest {
        if self.filled > 0 {
            self.end_chunk();
        }
        self.manifest
    }

    fn append_piece(&mut self, piece: &[u8]) {
        match &mut self.hasher {
            Some(hasher) => hasher.update(piece),
            None if is_zero(piece) => {}
            None => {
                let mut hasher = Box::<ChunkHasher>::default();
                hasher.update(ZEROS.get(..self.filled).unwrap_or_default());
                hasher.update(piece);
                self.hasher = Some(hasher);
            }
        }
        self.filled += piece.len();
    }

    fn end_chunk(&mut self) {
        let chunk = match self.hasher.take() {
            Some(hasher) => ChunkRef::Data(ChunkName(hasher.finish())),
            None => ChunkRef::Zero,
        };
        let len = u32::try_from(std::mem::take(&mut self.filled)).unwrap_or(CHUNK_SIZE);
        let counted = self.manifest.append(chunk, len);
        debug_assert!(
            counted.is_some(),
            "an image of more than {} chunks of {CHUNK_SIZE}",
            u32::MAX
        );
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Runs only `least` cases, because each hashes megabytes, unless `PROPTEST_CASES` asks for more.
    fn proptest_config(least: u32) -> ProptestConfig {
        let asked = std::env::var("PROPTEST_CASES").unwrap_or_default();
        ProptestConfig::with_cases(asked.parse().unwrap_or(0).max(least))
    }

    proptest! {
        #![proptest_config(proptest_config(24))]

        #[test]
        fn manifest_is_independent_of_piece_sizes(
            runs in prop::collection::vec((0..2_500_000_usize, any::<bool>()), 0..4),
            pieces in prop::collection::vec(1..1_500_000_usize, 1..6),
        ) {
            let mut data = Vec::new();
            for (len, zero) in runs {
                let from = data.len();
                data.extend((from..from + len).map(|at| if zero { 0 } else { (at % 251) as u8 }));
            }
            let mut builder = ManifestBuilder::new();
            let mut rest = data.as_slice();
            for piece in pieces.iter().cycle() {
                let (piece, after) = rest.split_at((*piece).min(rest.len()));
                builder.update(piece);
                rest = after;
                if rest.is_empty() {
                    break;
                }
            }
            let manifest = builder.finish();
            prop_assert_eq!(manifest.length(), data.len() as u64);
            let chunks: Vec<&[u8]> = data.chunks(CHUNK_SIZE as usize).collect();
            prop_assert_eq!(manifest.chunk_count() as usize, chunks.len());
            for (index, chunk) in (0..).zip(chunks) {
                let expected = if chunk.iter().all(|byte| *byte == 0) {
                    ChunkRef::Zero
                } else {
                    ChunkRef::Data(ChunkName::of([chunk]))
                };
                prop_assert_eq!(manifest.chunk(index), expected);
                prop_assert_eq!(manifest.chunk_len(index) as usize, chunk.len());
            }
        }
    }

    #[test]
    fn empty_image_has_no_chunks() {
        let manifest = ManifestBuilder::new().finish();
        assert_eq!((manifest.length(), manifest.chunk_count()), (0, 0));
        let (name, body) = manifest.encode();
        assert_eq!(Manifest::decode(name, body.to_vec()).unwrap(), manifest);
    }
}
