//! Parts of a chunk, and the proof that they belong to it.
//!
//! A chunk's digest is the root of a BLAKE3 tree, and each part is a subtree of it. The selected parts and the hashes of
//! the largest subtrees without a selected part thus give the digest again, so a manifest needs nothing new to verify
//! them. A proof consists of those hashes, from left to right.
//!
//! A mask selects parts: its lowest bit stands for the chunk's first part. A request has one for each chunk, in
//! hexadecimal (`at=3,4&parts=f,ff00`).

use std::{collections::HashMap, ops::Range};

use blake3::{
    Hasher, OUT_LEN,
    hazmat::{ChainingValue, HasherExt as _, Mode, merge_subtrees_non_root, merge_subtrees_root},
};
use bytes::Bytes;
use glimpse_cache::{CHUNK_SIZE, ChunkName};

/// Bytes of image data in one part. The last part of an image may be shorter.
pub const PART_BYTES: u64 = 16 << 10;
const PART_LEN: usize = PART_BYTES as usize;

const _: () = assert!(CHUNK_SIZE as usize == PART_LEN * u64::BITS as usize);

/// Some parts of one chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Selection {
    /// Has at least one bit, and none beyond the chunk.
    mask: u64,
    chunk_len: usize,
}

impl Selection {
    /// Returns `None` if `mask` selects nothing, or a part that a chunk of `chunk_len` bytes does not have.
    pub fn new(mask: u64, chunk_len: u32) -> Option<Self> {
        let is_within = mask & !mask_of_bytes(0..chunk_len as usize) == 0;
        (mask != 0 && is_within && chunk_len <= CHUNK_SIZE).then_some(Self {
            mask,
            chunk_len: chunk_len as usize,
        })
    }

    /// Returns the size of the selected parts in bytes.
    pub fn size(self) -> usize {
        self.parts().map(|part| self.bytes_of(part).len()).sum()
    }

    /// Returns true if the parts and their proof are smaller than the chunk. Otherwise the chunk is sent whole.
    pub fn is_smaller_than_chunk(self) -> bool {
        self.size() + self.proof_len() < self.chunk_len
    }

    /// Returns the selected parts of `chunk`, joined. Unless that is the whole chunk, they are a copy, so that they do
    /// not keep the chunk in memory.
    pub fn extract(self, chunk: &Bytes) -> Bytes {
        if self.size() == chunk.len() {
            return chunk.clone();
        }
        let parts = self
            .parts()
            .filter_map(|part| chunk.get(self.bytes_of(part)));
        Vec::from_iter(parts).concat().into()
    }

    /// Returns where a range of the chunk's bytes is among the joined parts. All parts that it touches must be selected.
    pub fn locate(self, bytes: Range<usize>) -> Range<usize> {
        let omitted_before = !self.mask & mask_of_parts(0..bytes.start / PART_LEN);
        let shift = omitted_before.count_ones() as usize * PART_LEN;
        bytes.start - shift..bytes.end - shift
    }

    pub(crate) fn proof_len(self) -> usize {
        self.omitted_subtrees(0..self.part_count()).len() * OUT_LEN
    }

    /// Returns the proof, given the hashes of all the chunk's parts.
    pub(crate) fn prove(self, hashes: &PartHashes) -> Option<Vec<u8>> {
        let mut proof = Vec::new();
        for subtree in self.omitted_subtrees(0..self.part_count()) {
            proof.extend(subtree_hash(subtree, &|parts| hashes.get(parts))?);
        }
        Some(proof)
    }

    /// Returns true if `data` is the selected parts of the chunk with this digest.
    pub(crate) fn verify(self, data: &[u8], proof: &[u8], digest: ChunkName) -> bool {
        if data.len() != self.size() || proof.len() != self.proof_len() {
            return false;
        }
        if data.len() == self.chunk_len {
            return ChunkName::of([data]) == digest;
        }

        let omitted = self.omitted_subtrees(0..self.part_count());
        let (hashes, _) = proof.as_chunks::<OUT_LEN>();
        let mut known: HashMap<_, _> = omitted.into_iter().zip(hashes.iter().copied()).collect();
        for (part, bytes) in self.parts().zip(data.chunks(PART_LEN)) {
            known.insert(part..part + 1, part_hash(part, bytes));
        }
        root_hash(self.part_count(), &|parts| known.get(parts).copied()) == Some(digest)
    }

    fn part_count(self) -> usize {
        self.chunk_len.div_ceil(PART_LEN)
    }

    fn parts(self) -> impl Iterator<Item = usize> {
        (0..self.part_count()).filter(move |part| self.mask & (1 << part) != 0)
    }

    fn bytes_of(self, part: usize) -> Range<usize> {
        part * PART_LEN..self.chunk_len.min((part + 1) * PART_LEN)
    }

    /// Returns the largest subtrees within the subtree `parts` that have no selected part.
    fn omitted_subtrees(self, parts: Range<usize>) -> Vec<Range<usize>> {
        if self.mask & mask_of_parts(parts.clone()) == 0 {
            return vec![parts];
        }
        let halves = children(parts).into_iter().flatten();
        halves
            .flat_map(|half| self.omitted_subtrees(half))
            .collect()
    }
}

/// The hashes of all parts of a chunk.
pub(crate) struct PartHashes(Vec<ChainingValue>);

impl PartHashes {
    pub(crate) fn of(chunk: &[u8]) -> Self {
        let parts = chunk.chunks(PART_LEN).enumerate();
        Self(parts.map(|(part, bytes)| part_hash(part, bytes)).collect())
    }

    /// Returns the chunk's digest, or `None` if the chunk has only one part.
    pub(crate) fn digest(&self) -> Option<ChunkName> {
        root_hash(self.0.len(), &|parts| self.get(parts))
    }

    fn get(&self, parts: &Range<usize>) -> Option<ChainingValue> {
        if parts.len() == 1 {
            self.0.get(parts.start).copied()
        } else {
            None
        }
    }
}

/// Returns the numbers of the parts that a range of an image's data touches.
pub fn parts_of(bytes: &Range<u64>) -> Range<u64> {
    bytes.start / PART_BYTES..bytes.end.div_ceil(PART_BYTES)
}

/// Returns the mask of the parts that a range of a chunk's bytes touches.
pub fn mask_of_bytes(bytes: Range<usize>) -> u64 {
    if bytes.is_empty() {
        return 0;
    }
    mask_of_parts(bytes.start / PART_LEN..bytes.end.div_ceil(PART_LEN))
}

fn mask_of_parts(parts: Range<usize>) -> u64 {
    let below = |part: usize| {
        if part < 64 {
            (1_u64 << part) - 1
        } else {
            u64::MAX
        }
    };
    below(parts.end) & !below(parts.start)
}

/// Returns the query parameter that asks for these parts of the chunks that the query lists.
pub fn to_query(selections: impl Iterator<Item = Selection>) -> String {
    let masks = Vec::from_iter(selections.map(|selection| format!("{:x}", selection.mask)));
    format!("parts={}", masks.join(","))
}

/// The masks in a query do not fit its chunks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "'parts' must have a hexadecimal mask for each chunk in 'at', which selects 1 or more of that chunk's parts"
)]
pub struct BadMasks;

/// Parses the masks in a query for chunks of these lengths. Returns no selections if the query asks for whole chunks.
pub fn from_query(query: &str, chunk_lens: &[u32]) -> Result<Vec<Selection>, BadMasks> {
    let Some(list) = query
        .split('&')
        .find_map(|pair| pair.strip_prefix("parts="))
    else {
        return Ok(Vec::new());
    };
    let list = list.replace("%2C", ",");
    if list.split(',').count() != chunk_lens.len() {
        return Err(BadMasks);
    }
    let masks = list.split(',').zip(chunk_lens);
    masks
        .map(|(mask, len)| Selection::new(u64::from_str_radix(mask, 16).ok()?, *len))
        .collect::<Option<_>>()
        .ok_or(BadMasks)
}

/// Hashes a part, which must have 1 to [`PART_BYTES`] bytes.
fn part_hash(part: usize, bytes: &[u8]) -> ChainingValue {
    Hasher::new()
        .set_input_offset(part as u64 * PART_BYTES)
        .update(bytes)
        .finalize_non_root()
}

/// Splits a subtree as BLAKE3 does: the left child gets the largest power of two that leaves something for the right one.
fn children(parts: Range<usize>) -> Option<[Range<usize>; 2]> {
    let middle = parts.start + parts.len().next_power_of_two() / 2;
    (parts.len() > 1).then_some([parts.start..middle, middle..parts.end])
}

/// Returns the hash of a subtree, given those of subtrees that cover it.
fn subtree_hash(
    parts: Range<usize>,
    known: &dyn Fn(&Range<usize>) -> Option<ChainingValue>,
) -> Option<ChainingValue> {
    known(&parts).or_else(|| {
        let [left, right] = children(parts)?.map(|child| subtree_hash(child, known));
        Some(merge_subtrees_non_root(&left?, &right?, Mode::Hash))
    })
}

fn root_hash(
    part_count: usize,
    known: &dyn Fn(&Range<usize>) -> Option<ChainingValue>,
) -> Option<ChunkName> {
    let [left, right] = children(0..part_count)?.map(|child| subtree_hash(child, known));
    let root = merge_subtrees_root(&left?, &right?, Mode::Hash);
    Some(ChunkName(root.into()))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn only_the_right_parts_and_proof_give_the_digest(
            count in prop_oneof![1..=64_usize, Just(64)],
            last_len in prop_oneof![1..=PART_LEN, Just(1), Just(PART_LEN)],
            mask in prop_oneof![any::<u64>(), Just(0), Just(u64::MAX)],
            position in 0..CHUNK_SIZE as usize,
        ) {
            let len = (count - 1) * PART_LEN + last_len;
            let chunk = glimpse_tests::random_bytes(len, 1);
            let digest = ChunkName::of([&chunk]);
            let byte = position % len..position % len + 1;
            let mask = (mask & mask_of_bytes(0..len)) | mask_of_bytes(byte.clone());
            let selection = Selection::new(mask, len as u32).unwrap();

            let hashes = PartHashes::of(&chunk);
            prop_assert_eq!(hashes.digest(), (count > 1).then_some(digest));
            let data = selection.extract(&chunk).to_vec();
            let proof = selection.prove(&hashes).unwrap();
            prop_assert!(selection.verify(&data, &proof, digest));
            prop_assert_eq!(&data[selection.locate(byte.clone())], &chunk[byte]);

            let damage = |bytes: &[u8]| {
                let mut damaged = bytes.to_vec();
                damaged[position % bytes.len()] ^= 1;
                damaged
            };
            prop_assert!(!selection.verify(&damage(&data), &proof, digest));
            prop_assert!(!selection.verify(&data[1..], &proof, digest));
            prop_assert!(proof.is_empty() || !selection.verify(&data, &damage(&proof), digest));
        }
    }

    #[test]
    fn masks_must_fit_their_chunks() {
        let lens = [CHUNK_SIZE, PART_BYTES as u32 + 1];
        let selections = from_query("at=0,1&parts=ffffffffffffffff%2C2", &lens).unwrap();
        assert_eq!(selections[1].size(), 1);
        assert_eq!(to_query(selections.into_iter()), "parts=ffffffffffffffff,2");
        assert_eq!(from_query("at=0,1", &lens), Ok(Vec::new()));
        for bad in ["", "1", "1,1,1", "0,1", "1,4", "1,x", "10000000000000000,1"] {
            assert_eq!(from_query(&format!("parts={bad}"), &lens), Err(BadMasks));
        }
    }
}
