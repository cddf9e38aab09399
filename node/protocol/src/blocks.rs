//! Block deltas, which describe one chunk by the 4 KiB blocks that it shares with an older image, the base image.
//!
//! A rebuilt file system puts most files at new offsets, so it shares no chunks with its predecessor, but most of its
//! blocks. The sender looks up each block of a chunk in a [`BlockIndex`] of the base image. The receiver needs none.
//!
//! ```text
//! run count u16   runs   the literal blocks, compressed together by zstd      numbers are little-endian
//! run:  source u32   blocks u16
//! ```
//!
//! The source is the number of a block in the base image, 2^32 - 1 for literal blocks, or 2^32 - 2 for zeros. A run
//! stays within one chunk of the base image. The chunk's last block may be short.

use std::{cmp::Reverse, collections::BTreeMap, ops::Range};

use bytes::{BufMut as _, Bytes};
use glimpse_base::sparse::is_zero;
use glimpse_cache::{CHUNK_SIZE, ChunkName, fingerprint};

/// Size of a block in bytes.
pub const BLOCK_BYTES: usize = 4 << 10;

/// Number of blocks in a full chunk.
pub const BLOCKS_PER_CHUNK: u32 = CHUNK_SIZE / BLOCK_BYTES as u32;

/// Maximum number of base chunks that one delta copies from. The receiver has to read each of them in full.
const MAX_SOURCE_CHUNKS: usize = 16;

/// A chunk with fewer blocks than this to copy is sent whole.
const MIN_COPIED_BLOCKS: usize = 8;

/// The zstd level for literal blocks.
const LEVEL: i32 = 1;

const RUN_BYTES: usize = 6;
const LITERAL: u32 = u32::MAX;
const ZEROS: u32 = u32::MAX - 1;

/// A block's fingerprint and its number in an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Block {
    /// Two halves, because a `u64` would add a third to the size of an index as padding.
    fingerprint: (u32, u32),
    number: u32,
}

fn block_fingerprint(block: &[u8]) -> (u32, u32) {
    let hash = fingerprint(block);
    ((hash >> 32) as u32, hash as u32)
}

/// Returns the full, nonzero blocks of the chunk at `index`. Blocks beyond 16 TiB have no number and are left out.
pub fn blocks_of(index: u32, chunk: &[u8]) -> Vec<Block> {
    let first = index.saturating_mul(BLOCKS_PER_CHUNK);
    let (blocks, _) = chunk.as_chunks::<BLOCK_BYTES>();
    let numbered = blocks
        .iter()
        .map(|block| block.as_slice())
        .zip(first..ZEROS);
    numbered
        .filter(|(block, _)| !is_zero(block))
        .map(|(block, number)| Block {
            fingerprint: block_fingerprint(block),
            number,
        })
        .collect()
}

/// Finds the blocks of a base image by their fingerprints. A collision only yields a chunk that fails verification.
#[derive(Debug)]
pub struct BlockIndex(Box<[Block]>);

impl BlockIndex {
    /// Builds an index that has the first occurrence of each block.
    pub fn new(mut blocks: Vec<Block>) -> Self {
        blocks.sort_unstable();
        blocks.dedup_by_key(|block| block.fingerprint);
        Self(blocks.into())
    }

    /// Returns the bytes of memory that the index uses.
    pub fn memory(&self) -> usize {
        size_of_val(&*self.0)
    }

    /// Counts the distinct blocks that both indexes have.
    pub fn count_shared(&self, other: &Self) -> usize {
        let shared = self
            .0
            .iter()
            .filter_map(|block| other.find(block.fingerprint));
        shared.count()
    }

    fn find(&self, fingerprint: (u32, u32)) -> Option<u32> {
        let at = self
            .0
            .binary_search_by_key(&fingerprint, |block| block.fingerprint);
        Some(self.0.get(at.ok()?)?.number)
    }

    /// Encodes `chunk` as a delta that copies only from the base chunks for which `is_held` is true. Returns `None` if
    /// there is too little to copy. Takes milliseconds.
    pub(crate) fn encode_chunk_as_delta(
        &self,
        chunk: &[u8],
        is_held: impl Fn(u32) -> bool,
    ) -> Option<Vec<u8>> {
        let source_of = |block: &[u8]| {
            if is_zero(block) {
                ZEROS
            } else {
                self.find(block_fingerprint(block)).unwrap_or(LITERAL)
            }
        };
        let sources = Vec::from_iter(chunk.chunks(BLOCK_BYTES).map(source_of));

        let mut uses = BTreeMap::<u32, usize>::new();
        for source in sources.iter().filter(|source| **source < ZEROS) {
            *uses.entry(source / BLOCKS_PER_CHUNK).or_default() += 1;
        }
        let mut best = Vec::from_iter(uses.into_iter().filter(|(index, _)| is_held(*index)));
        best.sort_by_key(|(_, blocks)| Reverse(*blocks));
        best.truncate(MAX_SOURCE_CHUNKS);
        if best.iter().map(|(_, blocks)| blocks).sum::<usize>() < MIN_COPIED_BLOCKS {
            return None;
        }

        let mut runs = Vec::<(u32, u16)>::new();
        let mut literals = Vec::new();
        for (block, mut source) in chunk.chunks(BLOCK_BYTES).zip(sources) {
            if source < ZEROS
                && best
                    .iter()
                    .all(|(index, _)| *index != source / BLOCKS_PER_CHUNK)
            {
                source = LITERAL;
            }
            if source == LITERAL {
                literals.extend_from_slice(block);
            }
            match runs.last_mut() {
                Some((first, blocks)) if extends_block_run(*first, *blocks, source) => *blocks += 1,
                Some(_) | None => runs.push((source, 1)),
            }
        }

        let mut delta = Vec::new();
        delta.put_u16_le(runs.len() as u16);
        for (source, blocks) in runs {
            delta.put_u32_le(source);
            delta.put_u16_le(blocks);
        }
        delta.extend(zstd::bulk::compress(&literals, LEVEL).ok()?);
        (delta.len() < chunk.len()).then_some(delta)
    }
}

/// Returns true if a block from `source` extends the run of `blocks` blocks from `first`.
fn extends_block_run(first: u32, blocks: u16, source: u32) -> bool {
    if first.max(source) >= ZEROS {
        source == first
    } else {
        source == first + u32::from(blocks) && !source.is_multiple_of(BLOCKS_PER_CHUNK)
    }
}

/// A chunk that is being rebuilt from a delta. It has its literal blocks and zeros, and waits for the base chunks.
#[derive(Debug)]
pub struct PartialChunk {
    bytes: Vec<u8>,
    /// The copies by the index of their base chunk, each as an offset in that chunk and a range of `bytes`.
    copies: BTreeMap<u32, Vec<(usize, Range<usize>)>>,
}

impl PartialChunk {
    /// Decodes the delta of a chunk of `len` bytes. Returns `None` if it is malformed. Whatever the input, the data
    /// that this allocates is at most twice `len`.
    pub(crate) fn decode(delta: &[u8], len: usize) -> Option<Self> {
        let (count, rest) = delta.split_first_chunk::<2>()?;
        let (runs, compressed) =
            rest.split_at_checked(usize::from(u16::from_le_bytes(*count)) * RUN_BYTES)?;
        let literals = zstd::bulk::decompress(compressed, len).ok()?;
        let mut literals = literals.as_slice();
        let mut chunk = Self {
            bytes: vec![0; len],
            copies: BTreeMap::new(),
        };
        let mut end = 0;
        for run in runs.as_chunks::<RUN_BYTES>().0 {
            let source = u32::from_le_bytes(*run.first_chunk()?);
            let blocks = usize::from(u16::from_le_bytes(*run.last_chunk()?));
            let range = end..len.min(end + blocks * BLOCK_BYTES);
            if blocks == 0 || range.len().div_ceil(BLOCK_BYTES) != blocks {
                return None;
            }
            end = range.end;
            match source {
                ZEROS => {}
                LITERAL => {
                    let literal = literals.split_off(..range.len())?;
                    chunk.bytes.get_mut(range)?.copy_from_slice(literal);
                }
                number => {
                    let offset = (number % BLOCKS_PER_CHUNK) as usize * BLOCK_BYTES;
                    let copies = chunk.copies.entry(number / BLOCKS_PER_CHUNK).or_default();
                    copies.push((offset, range));
                }
            }
        }
        (end == len && literals.is_empty() && chunk.copies.len() <= MAX_SOURCE_CHUNKS)
            .then_some(chunk)
    }

    /// Returns the indexes of the base chunks that are still needed.
    pub fn sources(&self) -> Vec<u32> {
        self.copies.keys().copied().collect()
    }

    /// Copies the needed blocks from the base chunk at `index`, and returns the number of bytes copied. Blocks that
    /// `source` is too short for are skipped, which makes [`Self::finish`] fail.
    pub fn copy_from(&mut self, index: u32, source: &[u8]) -> u64 {
        let mut copied = 0;
        for (offset, range) in self.copies.remove(&index).unwrap_or_default() {
            let from = source.get(offset..offset + range.len());
            if let Some((to, from)) = self.bytes.get_mut(range).zip(from) {
                to.copy_from_slice(from);
                copied += from.len() as u64;
            }
        }
        copied
    }

    /// Returns the chunk if it matches `digest`.
    pub fn finish(self, digest: ChunkName) -> Option<Bytes> {
        (ChunkName::of([&self.bytes]) == digest).then(|| self.bytes.into())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use glimpse_cache::Cache;
    use glimpse_tests::random_bytes;
    use proptest::{collection::vec, prelude::*};

    use super::*;

    const CHUNK: usize = CHUNK_SIZE as usize;

    static BASE: LazyLock<(Bytes, BlockIndex)> = LazyLock::new(|| {
        let base = random_bytes(20 * CHUNK, 1);
        let blocks = base
            .chunks(CHUNK)
            .zip(0..)
            .flat_map(|(chunk, index)| blocks_of(index, chunk));
        let index = BlockIndex::new(blocks.collect());
        (base, index)
    });

    /// Builds a chunk from pieces, each given as a kind (zeros, new data or a copy), a first block and a block count.
    fn chunk_of(pieces: &[(u8, usize, usize)], tail: usize) -> Vec<u8> {
        let mut chunk = BASE.0[..MIN_COPIED_BLOCKS * BLOCK_BYTES].to_vec();
        for (kind, first, blocks) in pieces.iter().copied() {
            let len = blocks * BLOCK_BYTES;
            let piece = match kind {
                0 => Cache::zeros(len),
                1 => random_bytes(len, 2 + first as u64),
                _ => BASE.0.slice(first * BLOCK_BYTES..first * BLOCK_BYTES + len),
            };
            chunk.extend_from_slice(&piece);
        }
        chunk.extend_from_slice(&random_bytes(tail, 0));
        chunk
    }

    fn rebuild(delta: &[u8], chunk: &[u8], is_held: impl Fn(u32) -> bool) -> Option<Bytes> {
        let mut partial = PartialChunk::decode(delta, chunk.len())?;
        for index in partial
            .sources()
            .into_iter()
            .filter(|index| is_held(*index))
        {
            partial.copy_from(index, BASE.0.chunks(CHUNK).nth(index as usize)?);
        }
        partial.finish(ChunkName::of([chunk]))
    }

    proptest! {
        #[test]
        fn delta_rebuilds_only_original_chunk(
            pieces in vec((0..6_u8, 0..5000_usize, 1..6_usize), 0..48),
            tail in 0..BLOCK_BYTES,
            missing in 1..20_u32,
            damage in vec((0..300_usize, any::<u8>()), 1..4),
        ) {
            let (chunk, is_held) = (chunk_of(&pieces, tail), |index: u32| index != missing);
            let mut delta = BASE.1.encode_chunk_as_delta(&chunk, is_held).unwrap();
            prop_assert!(rebuild(&delta, &chunk, is_held).unwrap() == chunk);
            for (at, byte) in damage {
                let at = at % delta.len();
                delta[at] = byte;
            }
            prop_assert!(rebuild(&delta, &chunk, is_held).is_none_or(|rebuilt| rebuilt == chunk));
        }
    }

    #[test]
    fn only_related_chunks_get_small_deltas() {
        let shifted = BASE.0.slice(3 * BLOCK_BYTES..CHUNK + 3 * BLOCK_BYTES);
        let delta = BASE.1.encode_chunk_as_delta(&shifted, |_| true).unwrap();
        assert!(delta.len() < 32);
        assert!(rebuild(&delta, &shifted, |_| true) == Some(shifted.clone()));
        assert!(PartialChunk::decode(&delta, CHUNK / 2).is_none());
        assert!(BASE.1.encode_chunk_as_delta(&shifted, |_| false).is_none());
        assert!(
            BASE.1
                .encode_chunk_as_delta(&random_bytes(CHUNK, 2), |_| true)
                .is_none()
        );
    }
}
