//! The reads of one boot, as ranges of parts in the order of first use, within fixed bounds.
//!
//! In JSON a boot is a flat list with two numbers for each range: the distance of its start from the end of the previous
//! range, which may be negative, and its length. Both count parts.

use std::{
    collections::{HashMap, HashSet},
    ops::Range,
};

use glimpse_cache::{CHUNK_SIZE, chunk_offset};
use serde::{Deserialize, Serialize};

use crate::parts::PART_BYTES;

/// A boot touches at most this many chunks. Of a longer one, the beginning is kept.
const MAX_CHUNKS: usize = 8192;

/// A boot with more ranges is made coarser. Whole chunks always fit. This many take about 64 KiB as JSON.
const MAX_RANGES: usize = MAX_CHUNKS;

const CHUNK_PARTS: u32 = u64::BITS;
const _: () = assert!(CHUNK_PARTS as u64 * PART_BYTES == CHUNK_SIZE as u64);

/// The end of the last chunk whose parts have a number, at about 64 TiB.
const END_OF_PARTS: u32 = u32::MAX / CHUNK_PARTS * CHUNK_PARTS;

/// The ranges of parts that a boot reads, in order. No part is in two of them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Vec<i64>", into = "Vec<i64>")]
pub struct Boot(Vec<Range<u32>>);

impl Boot {
    /// Returns the boot that reads the whole chunks at `indexes`.
    pub fn from_chunks(indexes: &[u32]) -> Self {
        let starts = indexes.iter().copied().map(chunk_offset);
        Self::from_iter(starts.map(|start| start..start + u64::from(CHUNK_SIZE)))
    }

    /// Returns true if the boot reads nothing.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns true if the boot stays within an image of `count` chunks.
    pub fn is_within(&self, count: u32) -> bool {
        let is_within = |parts: &Range<u32>| parts.end.div_ceil(CHUNK_PARTS) <= count;
        self.0.iter().all(is_within)
    }

    /// Returns the size of all parts that the boot reads.
    pub fn bytes(&self) -> u64 {
        self.0.iter().map(|parts| parts.len() as u64).sum::<u64>() * PART_BYTES
    }

    /// Returns the ranges in bytes, cut off at the end of an image of `size` bytes.
    pub fn byte_ranges(&self, size: u64) -> Vec<Range<u64>> {
        let offset = |part: u32| size.min(u64::from(part) * PART_BYTES);
        let ranges = self
            .0
            .iter()
            .map(|range| offset(range.start)..offset(range.end));
        ranges.filter(|range| !range.is_empty()).collect()
    }

    /// Returns the number of each part, in order.
    pub fn parts(&self) -> impl Iterator<Item = u32> {
        self.0.iter().cloned().flatten()
    }

    /// Returns the indexes of the chunks that the boot touches, in order.
    pub fn chunks(&self) -> Vec<u32> {
        let mut seen = HashSet::new();
        let indexes = self.masks().map(|(index, _)| index);
        indexes.filter(|index| seen.insert(*index)).collect()
    }

    /// Returns this boot, followed by what only `other` reads.
    pub fn followed_by(&self, other: &Self) -> Self {
        let mut both = Recording::default();
        for parts in self.0.iter().chain(&other.0) {
            both.add_parts(parts.clone());
        }
        both.boot
    }

    /// Returns the ranges split by chunk, each as the chunk's index and a mask of its parts.
    pub(super) fn masks(&self) -> impl Iterator<Item = (u32, u64)> {
        self.0.iter().cloned().flat_map(masks_of)
    }
}

/// Collects byte ranges, as a [`Recording`] does.
impl FromIterator<Range<u64>> for Boot {
    fn from_iter<T: IntoIterator<Item = Range<u64>>>(ranges: T) -> Self {
        let mut recording = Recording::default();
        for bytes in ranges {
            recording.add(bytes);
        }
        recording.boot
    }
}

impl From<Boot> for Vec<i64> {
    fn from(boot: Boot) -> Self {
        let mut numbers = Self::with_capacity(boot.0.len() * 2);
        let mut previous_end = 0;
        for parts in boot.0 {
            let (start, end) = (i64::from(parts.start), i64::from(parts.end));
            numbers.extend([start - previous_end, end - start]);
            previous_end = end;
        }
        numbers
    }
}

impl TryFrom<Vec<i64>> for Boot {
    type Error = &'static str;

    fn try_from(numbers: Vec<i64>) -> Result<Self, Self::Error> {
        const INVALID: &str = "the ranges of a boot are invalid or too long";
        let (pairs, rest) = numbers.as_chunks::<2>();
        if !rest.is_empty() || pairs.len() > MAX_RANGES {
            return Err(INVALID);
        }

        let advance = |part: u32, distance: i64| {
            let sum = u32::try_from(i64::from(part).saturating_add(distance));
            sum.ok().filter(|sum| *sum <= END_OF_PARTS).ok_or(INVALID)
        };
        let mut recording = Recording::default();
        let (mut end, mut total) = (0, 0);
        for [distance, length] in pairs {
            let start = advance(end, *distance)?;
            end = advance(start, *length)?;
            // The sum of the lengths bounds the work, also if the ranges overlap.
            total += (start..end).len();
            if end <= start || total > MAX_CHUNKS * CHUNK_PARTS as usize {
                return Err(INVALID);
            }
            recording.add_parts(start..end);
        }
        Ok(recording.boot)
    }
}

/// Builds a [`Boot`] from reads.
#[derive(Debug, Default)]
pub struct Recording {
    boot: Boot,
    /// The mask of the recorded parts of each chunk.
    seen: HashMap<u32, u64>,
    /// Reads are widened to multiples of 2 to the power of this many parts.
    coarseness: u32,
}

impl Recording {
    /// Returns what has been recorded.
    pub fn boot(&self) -> &Boot {
        &self.boot
    }

    /// Returns the number of chunks that the recorded reads touch.
    pub fn chunk_count(&self) -> usize {
        self.seen.len()
    }

    /// Records a read of the image's data. Returns the size of the parts that are new.
    pub fn add(&mut self, bytes: Range<u64>) -> u64 {
        if bytes.is_empty() {
            return 0;
        }
        let number = |part: u64| part.min(END_OF_PARTS.into()) as u32;
        let parts = number(bytes.start / PART_BYTES)..number(bytes.end.div_ceil(PART_BYTES));
        self.add_parts(parts) * PART_BYTES
    }

    /// Records the parts of the chunk at `index` that `mask` selects.
    pub(super) fn add_mask(&mut self, index: u32, mask: u64) {
        for parts in ranges_of(index, mask) {
            self.add_parts(parts);
        }
    }

    /// Returns the number of parts that are new.
    fn add_parts(&mut self, parts: Range<u32>) -> u64 {
        let added = self.append(parts);
        while self.boot.0.len() > MAX_RANGES {
            self.coarseness += 1;
            self.seen.clear();
            for parts in std::mem::take(&mut self.boot.0) {
                self.append(parts);
            }
        }
        added
    }

    fn append(&mut self, parts: Range<u32>) -> u64 {
        let unit: u32 = 1 << self.coarseness;
        let widened = parts.start / unit * unit..parts.end.next_multiple_of(unit);

        let mut added = 0;
        for (index, mask) in masks_of(widened) {
            if self.seen.len() >= MAX_CHUNKS && !self.seen.contains_key(&index) {
                break;
            }
            let seen = self.seen.entry(index).or_default();
            let new = mask & !*seen;
            *seen |= mask;
            added += u64::from(new.count_ones());

            for parts in ranges_of(index, new) {
                match self.boot.0.last_mut() {
                    Some(last) if last.end == parts.start => last.end = parts.end,
                    _ => self.boot.0.push(parts),
                }
            }
        }
        added
    }
}

/// Splits a range of parts into the index of each chunk and a mask of its parts.
fn masks_of(parts: Range<u32>) -> impl Iterator<Item = (u32, u64)> {
    let indexes = parts.start / CHUNK_PARTS..parts.end.div_ceil(CHUNK_PARTS);
    indexes.map(move |index| {
        let from = |part: u32| u64::MAX.unbounded_shl(part.saturating_sub(index * CHUNK_PARTS));
        (index, from(parts.start) & !from(parts.end))
    })
}

/// Returns the ranges of parts that `mask` selects in the chunk at `index`.
fn ranges_of(index: u32, mut mask: u64) -> impl Iterator<Item = Range<u32>> {
    std::iter::from_fn(move || {
        if mask == 0 {
            return None;
        }
        let start = mask.trailing_zeros();
        let end = start + (mask >> start).trailing_ones();
        mask &= u64::MAX.unbounded_shl(end);
        Some(index * CHUNK_PARTS + start..index * CHUNK_PARTS + end)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn boot_keeps_each_part_once_in_order() {
        let part = |number: u64| number * PART_BYTES;
        let boot = Boot::from_iter([part(63) + 1..part(65) + 1, 0..1, part(62)..part(67)]);
        assert_eq!(json!(boot), json!([63, 3, -66, 1, 61, 1, 3, 1]));
        assert_eq!(boot.chunks(), [0, 1]);
        assert_eq!(serde_json::from_value::<Boot>(json!(boot)).unwrap(), boot);

        for bad in [
            vec![1],
            vec![-1, 2],
            vec![0, 0],
            vec![0, 1 << 30],
            vec![i64::MAX, 1],
        ] {
            assert!(Boot::try_from(bad).is_err());
        }
    }

    #[test]
    fn long_boot_is_made_coarser_and_keeps_its_beginning() {
        // Every fourth part of 4 GiB, backwards.
        let mut offsets = (0..1_u64 << 16).rev().map(|step| step * 4 * PART_BYTES);
        let boot = Boot::from_iter(offsets.clone().map(|offset| offset..offset + 1));
        let parts: HashSet<u32> = boot.parts().collect();
        assert!(offsets.all(|at| parts.contains(&((at / PART_BYTES) as u32))));
        assert!(json!(boot).to_string().len() < 100_000);

        let indexes = Vec::from_iter((0..10_000).map(|step| step * 2));
        assert_eq!(Boot::from_chunks(&indexes).chunks(), indexes[..MAX_CHUNKS]);
    }
}
