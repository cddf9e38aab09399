//! Block deltas, which describe one chunk by the 4 KiB blocks that it shares with an older image, the base image.
//!
//! A rebuilt file system puts most files at new offsets, so it shares no chunks with its predecessor, but most of its
//! blocks. The sender looks up each block of a chunk in a [`BlockIndex`] of the base image. The receiver needs none.
//! In a compressed qcow2 file, unchanged data moves by any number of bytes, so the sender also searches between the
//! chunk's own block boundaries.
//!
//! ```text
//! run count u16   runs   the literal bytes, compressed together by zstd       numbers are little-endian
//! run:  source u32   blocks u16
//! ```
//!
//! The source is the number of a block in the base image, 2^32 - 1 for literal blocks, or 2^32 - 2 for zeros. A run
//! stays within one chunk of the base image. The chunk's last block may be short.
//!
//! If the offer allows unaligned blocks ([`BaseOffer`]), the source may also be 2^32 - 3. That is a literal run whose
//! length counts bytes instead of blocks, so the runs after it can begin at any offset of the chunk.

use std::{cmp::Reverse, collections::BTreeMap, ops::Range};

use bytes::{BufMut as _, Bytes};
use glimpse_base::sparse::is_zero;
use glimpse_cache::{CHUNK_SIZE, ChunkName, fingerprint};

use crate::{
    anchors::{Anchor, first_anchor},
    delta_base::BaseOffer,
};

/// Size of a block in bytes.
pub const BLOCK_BYTES: usize = 4 << 10;

/// Number of blocks in a full chunk.
pub const BLOCKS_PER_CHUNK: u32 = CHUNK_SIZE / BLOCK_BYTES as u32;

/// Maximum number of base chunks that one delta copies from. The receiver has to read each of them in full.
const MAX_SOURCE_CHUNKS: usize = 16;

/// A chunk with fewer blocks than this to copy is sent whole.
const MIN_COPIED_BLOCKS: usize = 8;

/// One in this many blocks of a base image can be found by its anchor. The others are found as its neighbors.
const BLOCKS_PER_ANCHOR: u32 = 4;

/// The most memory in bytes that an index needs for one chunk.
pub const INDEX_BYTES_PER_CHUNK: usize = BLOCKS_PER_CHUNK as usize * size_of::<Block>()
    + (BLOCKS_PER_CHUNK / BLOCKS_PER_ANCHOR) as usize * size_of::<Anchor>();

/// A search tries at most one anchor for this many bytes, because repetitive data can have one at every position.
const MIN_BYTES_PER_TRY: usize = 64;

/// The zstd level for literal blocks.
const LEVEL: i32 = 1;

const RUN_BYTES: usize = 6;
const LITERAL: u32 = u32::MAX;
const ZEROS: u32 = u32::MAX - 1;
const LITERAL_BYTES: u32 = u32::MAX - 2;

/// Block numbers are below this, because the other values of a source have special meanings.
const MAX_BLOCKS: u32 = LITERAL_BYTES;

/// A block's fingerprint and its number in an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Block {
    /// Two halves, because a `u64` would add a third to the size of an index as padding.
    fingerprint: (u32, u32),
    number: u32,
}

fn block_fingerprint(block: &[u8]) -> (u32, u32) {
    let hash = fingerprint(block);
    ((hash >> 32) as u32, hash as u32)
}

/// The blocks of some chunks of a base image, from which a [`BlockIndex`] is built.
#[derive(Debug, Default)]
pub struct Blocks {
    blocks: Vec<Block>,
    anchors: Vec<Anchor>,
}

impl Blocks {
    /// Returns the full, nonzero blocks of the chunk at `index`. Blocks beyond 16 TiB have no number and are left out.
    pub fn of_chunk(index: u32, chunk: &[u8]) -> Self {
        let first = index.saturating_mul(BLOCKS_PER_CHUNK);
        let (blocks, _) = chunk.as_chunks::<BLOCK_BYTES>();
        let mut found = Self::default();
        for (block, number) in blocks.iter().zip(first..MAX_BLOCKS) {
            if is_zero(block) {
                continue;
            }
            found.blocks.push(Block {
                fingerprint: block_fingerprint(block),
                number,
            });
            if number.is_multiple_of(BLOCKS_PER_ANCHOR) {
                found.anchors.extend(Anchor::of_block(block));
            }
        }
        found
    }

    /// Adds the blocks of other chunks.
    pub fn append(&mut self, other: Self) {
        self.blocks.extend(other.blocks);
        self.anchors.extend(other.anchors);
    }
}

/// Consecutive bytes of a chunk that are one block of the base image, `ZEROS` or `LITERAL`.
struct Piece {
    source: u32,
    range: Range<usize>,
}

impl Piece {
    /// Returns the index of the base chunk from which the piece can be copied.
    fn source_chunk(&self) -> Option<u32> {
        (self.source < MAX_BLOCKS).then_some(self.source / BLOCKS_PER_CHUNK)
    }
}

/// Finds the blocks of a base image by their fingerprints. A collision only yields a chunk that fails verification.
#[derive(Debug)]
pub struct BlockIndex {
    blocks: Box<[Block]>,
    anchors: Box<[Anchor]>,
}

impl BlockIndex {
    /// Builds an index that has the first occurrence of each block.
    pub fn new(mut found: Blocks) -> Self {
        found.blocks.sort_unstable();
        found.blocks.dedup_by_key(|block| block.fingerprint);
        found.anchors.sort_unstable();
        found.anchors.dedup_by_key(|anchor| anchor.key());
        Self {
            blocks: found.blocks.into(),
            anchors: found.anchors.into(),
        }
    }

    /// Returns the bytes of memory that the index uses.
    pub fn memory(&self) -> usize {
        size_of_val(&*self.blocks) + size_of_val(&*self.anchors)
    }

    /// Returns the numbers of the base image's blocks that `chunk` contains at any offset. Takes milliseconds.
    pub fn blocks_in(&self, chunk: &[u8]) -> Vec<u32> {
        let pieces = self.split_at_any_offset(chunk).into_iter();
        let sources = pieces.map(|piece| piece.source);
        sources.filter(|source| *source < MAX_BLOCKS).collect()
    }

    /// Returns the number of the base image's block that `bytes` have at `start`.
    fn block_at(&self, bytes: &[u8], start: usize) -> Option<u32> {
        let fingerprint = block_fingerprint(bytes.get(start..start + BLOCK_BYTES)?);
        let at = self
            .blocks
            .binary_search_by_key(&fingerprint, |block| block.fingerprint);
        Some(self.blocks.get(at.ok()?)?.number)
    }

    /// Splits `chunk` into pieces at its own block boundaries.
    fn split_at_blocks(&self, chunk: &[u8]) -> Vec<Piece> {
        let mut pieces = Vec::<Piece>::new();
        for (block, start) in chunk
            .chunks(BLOCK_BYTES)
            .zip((0_usize..).step_by(BLOCK_BYTES))
        {
            let source = if is_zero(block) {
                ZEROS
            } else {
                self.block_at(block, 0).unwrap_or(LITERAL)
            };
            let range = start..start + block.len();
            match pieces.last_mut() {
                Some(last) if last.source == LITERAL && source == LITERAL => {
                    last.range.end = range.end
                }
                Some(_) | None => pieces.push(Piece { source, range }),
            }
        }
        pieces
    }

    /// Splits `chunk` at its block boundaries, and then searches only the literal pieces for unaligned blocks. An image
    /// whose blocks are aligned therefore loses nothing by the search.
    fn split_at_any_offset(&self, chunk: &[u8]) -> Vec<Piece> {
        let mut pieces = Vec::new();
        for mut piece in self.split_at_blocks(chunk) {
            let bytes = &chunk[..piece.range.end];
            while piece.source == LITERAL
                && let Some(skipped) = self.find_first_block(&bytes[piece.range.start..])
            {
                let mut start = piece.range.start + skipped;
                pieces.push(Piece {
                    source: LITERAL,
                    range: piece.range.start..start,
                });
                while let Some(source) = self.block_at(bytes, start) {
                    let range = start..start + BLOCK_BYTES;
                    start = range.end;
                    pieces.push(Piece { source, range });
                }
                piece.range.start = start;
            }
            pieces.push(piece);
        }
        pieces.retain(|piece| !piece.range.is_empty());
        pieces
    }

    /// Returns the first offset that can be found at which `bytes` have a block of the base image.
    fn find_first_block(&self, bytes: &[u8]) -> Option<usize> {
        let mut searched = 0_usize;
        let mut tries = 0_usize;
        // The first block's worth of tries is free, so that a few anchors close together do not end the search.
        while tries * MIN_BYTES_PER_TRY < searched + BLOCK_BYTES {
            let (skipped, key) = first_anchor(bytes.get(searched..)?)?;
            let position = searched + skipped;
            searched = position + 1;
            tries += 1;

            if let Ok(at) = self
                .anchors
                .binary_search_by_key(&key, |anchor| anchor.key())
                && let Some(mut start) = position.checked_sub(self.anchors.get(at)?.offset())
                && self.block_at(bytes, start).is_some()
            {
                while let Some(earlier) = start.checked_sub(BLOCK_BYTES)
                    && self.block_at(bytes, earlier).is_some()
                {
                    start = earlier;
                }
                return Some(start);
            }
        }
        None
    }

    /// Encodes `chunk` as a delta that the receiver of `offer` can read, and that copies only from the offered chunks.
    /// Returns `None` if there is too little to copy. Takes milliseconds.
    pub(crate) fn encode_chunk_as_delta(&self, chunk: &[u8], offer: &BaseOffer) -> Option<Vec<u8>> {
        let mut pieces = if offer.allows_unaligned {
            self.split_at_any_offset(chunk)
        } else {
            self.split_at_blocks(chunk)
        };

        let mut uses = BTreeMap::<u32, usize>::new();
        for index in pieces.iter().filter_map(Piece::source_chunk) {
            *uses.entry(index).or_default() += 1;
        }
        let mut best = Vec::from_iter(uses.into_iter().filter(|(index, _)| offer.holds(*index)));
        best.sort_by_key(|(_, blocks)| Reverse(*blocks));
        best.truncate(MAX_SOURCE_CHUNKS);
        if best.iter().map(|(_, blocks)| blocks).sum::<usize>() < MIN_COPIED_BLOCKS {
            return None;
        }

        let mut literals = Vec::new();
        for piece in &mut pieces {
            if let Some(source) = piece.source_chunk()
                && best.iter().all(|(index, _)| *index != source)
            {
                piece.source = LITERAL;
            }
            if piece.source == LITERAL {
                literals.extend_from_slice(chunk.get(piece.range.clone())?);
            }
        }

        let runs = join_into_runs(&pieces, chunk.len());
        let mut delta = Vec::new();
        delta.put_u16_le(runs.len() as u16);
        for (source, count) in runs {
            delta.put_u32_le(source);
            delta.put_u16_le(count as u16);
        }
        delta.extend(zstd::bulk::compress(&literals, LEVEL).ok()?);
        (delta.len() < chunk.len()).then_some(delta)
    }
}

/// Returns the source and the length of each run for the pieces of a chunk of `chunk_len` bytes.
fn join_into_runs(pieces: &[Piece], chunk_len: usize) -> Vec<(u32, usize)> {
    let mut runs = Vec::new();
    for run in pieces.chunk_by(|piece, next| is_same_run(piece.source, next.source)) {
        let Some((first, last)) = run.first().zip(run.last()) else {
            continue;
        };
        let len = last.range.end - first.range.start;
        if last.range.end == chunk_len {
            runs.push((first.source, len.div_ceil(BLOCK_BYTES)));
        } else {
            // Only a literal run next to an unaligned block has a remainder.
            runs.push((first.source, len / BLOCK_BYTES));
            runs.push((LITERAL_BYTES, len % BLOCK_BYTES));
        }
    }
    runs.retain(|(_, count)| *count > 0);
    runs
}

/// Returns true if a piece from `next` continues the run of the piece from `source`.
fn is_same_run(source: u32, next: u32) -> bool {
    if source.max(next) >= MAX_BLOCKS {
        next == source
    } else {
        next == source + 1 && !next.is_multiple_of(BLOCKS_PER_CHUNK)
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
            let count = usize::from(u16::from_le_bytes(*run.last_chunk()?));
            let unit = if source == LITERAL_BYTES {
                1
            } else {
                BLOCK_BYTES
            };
            let range = end..len.min(end + count * unit);
            if count == 0 || range.len().div_ceil(unit) != count {
                return None;
            }
            end = range.end;
            match source {
                ZEROS => {}
                LITERAL | LITERAL_BYTES => {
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

    use glimpse_base::ImageId;
    use glimpse_cache::Cache;
    use glimpse_tests::random_bytes;
    use proptest::{collection::vec, prelude::*};

    use super::*;

    const CHUNK: usize = CHUNK_SIZE as usize;

    static BASE: LazyLock<(Bytes, BlockIndex)> = LazyLock::new(|| {
        let base = random_bytes(20 * CHUNK, 1);
        let mut blocks = Blocks::default();
        for (chunk, index) in base.chunks(CHUNK).zip(0..) {
            blocks.append(Blocks::of_chunk(index, chunk));
        }
        (base, BlockIndex::new(blocks))
    });

    fn encode(chunk: &[u8], is_held: impl Fn(u32) -> bool) -> Option<Vec<u8>> {
        let held = Vec::from_iter((0..20).filter(|index| is_held(*index)));
        let offer = BaseOffer::partial(ImageId([1; 16]), &held);
        BASE.1.encode_chunk_as_delta(chunk, &offer)
    }

    /// Builds a chunk from pieces, each given as a kind (zeros, new blocks, a few new bytes or a copy), a first block
    /// and a block count.
    fn chunk_of(pieces: &[(u8, usize, usize)], tail: usize) -> Vec<u8> {
        let mut chunk = BASE.0[..MIN_COPIED_BLOCKS * BLOCK_BYTES].to_vec();
        for (kind, first, blocks) in pieces.iter().copied() {
            let len = blocks * BLOCK_BYTES;
            let piece = match kind {
                0 => Cache::zeros(len),
                1 => random_bytes(len, 2 + first as u64),
                2 => random_bytes(first % 100, 2),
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
            let mut delta = encode(&chunk, is_held).unwrap();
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
        let delta = encode(&shifted, |_| true).unwrap();
        assert!(delta.len() < 32);
        assert!(rebuild(&delta, &shifted, |_| true) == Some(shifted.clone()));
        assert!(PartialChunk::decode(&delta, CHUNK / 2).is_none());
        assert!(encode(&shifted, |_| false).is_none());
        assert!(encode(&random_bytes(CHUNK, 2), |_| true).is_none());
    }

    #[test]
    fn unaligned_blocks_are_copied_only_if_the_offer_allows_it() {
        let chunk = [&BASE.0[77..300_000], &BASE.0[5_000_001..5_600_000]].concat();
        let delta = encode(&chunk, |_| true).unwrap();
        // Less than a block is lost at each end of the two pieces.
        assert!(delta.len() < 4 * BLOCK_BYTES, "{}", delta.len());
        assert!(rebuild(&delta, &chunk, |_| true).unwrap() == chunk);

        let aligned_only = BaseOffer::whole(ImageId([1; 16]));
        assert!(
            BASE.1
                .encode_chunk_as_delta(&chunk, &aligned_only)
                .is_none()
        );
    }
}
