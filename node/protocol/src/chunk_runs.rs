//! The chunks of a disk that may have data, as runs. All other chunks are holes, and cost nothing here.
//!
//! In JSON this is a flat list with two numbers for each run: its distance from the end of the previous run, and its
//! length.

use std::ops::Range;

use glimpse_cache::chunk_offset;
use serde::{Deserialize, Serialize};

/// [`ChunkRuns::push`] keeps at most this many runs, which take up to 150 KiB as JSON.
pub const MAX_RUNS: usize = 16_384;

/// Ranges of chunk indexes in ascending order. None is empty, and no two touch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Vec<u32>", into = "Vec<u32>")]
pub struct ChunkRuns(Vec<Range<u32>>);

impl ChunkRuns {
    /// Adds a chunk that is not before any of the others. If that makes too many runs, the smallest holes between them
    /// count as data from then on.
    pub fn push(&mut self, index: u32) {
        self.append(index..index.saturating_add(1));
        if self.0.len() > MAX_RUNS {
            self.close_smallest_holes();
        }
    }

    fn append(&mut self, run: Range<u32>) {
        match self.0.last_mut() {
            _ if run.is_empty() => {}
            Some(last) if run.start <= last.end => last.end = last.end.max(run.end),
            Some(_) | None => self.0.push(run),
        }
    }

    /// Closes many holes at once, so that the sorting is rare.
    fn close_smallest_holes(&mut self) {
        let mut holes = Vec::from_iter(
            self.0
                .array_windows()
                .map(|[run, next]| run.end..next.start),
        );
        holes.sort_by_key(ExactSizeIterator::len);
        holes.truncate(MAX_RUNS / 8);

        holes.append(&mut self.0);
        holes.sort_by_key(|run| run.start);
        *self = Self::from_iter(holes);
    }

    /// Returns the runs.
    pub fn runs(&self) -> &[Range<u32>] {
        &self.0
    }

    /// Returns the index of each chunk in the runs.
    pub fn chunks(&self) -> impl Iterator<Item = u32> + '_ {
        self.0.iter().cloned().flatten()
    }

    /// Returns the number of chunks in the runs.
    pub fn count(&self) -> usize {
        self.0.iter().map(ExactSizeIterator::len).sum()
    }

    /// Returns true if a run has the chunk.
    pub fn contains(&self, index: u32) -> bool {
        let at = self.0.partition_point(|run| run.end <= index);
        self.0.get(at).is_some_and(|run| run.contains(&index))
    }

    /// Returns true if the runs stay within a disk of `count` chunks.
    pub fn is_within(&self, count: u32) -> bool {
        self.0.last().is_none_or(|run| run.end <= count)
    }

    /// Returns the size of the chunks in a disk of `size` bytes, whose last chunk may be short.
    pub fn bytes(&self, size: u64) -> u64 {
        let offset = |index: u32| chunk_offset(index).min(size);
        let lengths = self.0.iter().map(|run| offset(run.end) - offset(run.start));
        lengths.sum()
    }

    /// Returns the runs of all other chunks in a disk of `count` chunks.
    #[must_use]
    pub fn holes(&self, count: u32) -> Self {
        let starts = [0].into_iter().chain(self.0.iter().map(|run| run.end));
        let ends = self.0.iter().map(|run| run.start.min(count)).chain([count]);
        starts.zip(ends).map(|(start, end)| start..end).collect()
    }
}

/// Collects ranges that are sorted by their starts, and may overlap. The result is exact, however many runs it has.
impl FromIterator<Range<u32>> for ChunkRuns {
    fn from_iter<T: IntoIterator<Item = Range<u32>>>(ranges: T) -> Self {
        let mut runs = Self::default();
        for range in ranges {
            runs.append(range);
        }
        runs
    }
}

impl From<ChunkRuns> for Vec<u32> {
    fn from(runs: ChunkRuns) -> Self {
        let mut numbers = Self::with_capacity(runs.0.len() * 2);
        let mut previous_end = 0;
        for run in runs.0 {
            numbers.extend([run.start - previous_end, run.end - run.start]);
            previous_end = run.end;
        }
        numbers
    }
}

impl TryFrom<Vec<u32>> for ChunkRuns {
    type Error = &'static str;

    fn try_from(numbers: Vec<u32>) -> Result<Self, Self::Error> {
        const INVALID: &str = "the runs of chunks are invalid";
        let (pairs, []) = numbers.as_chunks::<2>() else {
            return Err(INVALID);
        };

        let mut runs = Self::default();
        let mut end = 0_u32;
        for [distance, length] in pairs {
            let start = end.checked_add(*distance).ok_or(INVALID)?;
            end = start.checked_add(*length).ok_or(INVALID)?;
            runs.append(start..end);
        }
        Ok(runs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_describe_data_and_holes() {
        let mut runs = ChunkRuns::default();
        for index in [0, 1, 1, 5, 9] {
            runs.push(index);
        }
        assert_eq!(runs.runs(), [0..2, 5..6, 9..10]);
        assert_eq!(runs.holes(12).runs(), [2..5, 6..9, 10..12]);
        assert!(runs.contains(5) && !runs.contains(2) && !runs.contains(10));
        assert_eq!(runs.bytes((9 << 20) + 512), (3 << 20) + 512);

        let json = serde_json::to_string(&runs).unwrap();
        assert_eq!(json, "[0,2,3,1,3,1]");
        assert_eq!(serde_json::from_str::<ChunkRuns>(&json).unwrap(), runs);
        for invalid in ["[1]", "[1,4294967295]"] {
            assert!(serde_json::from_str::<ChunkRuns>(invalid).is_err());
        }
    }

    #[test]
    fn too_many_runs_lose_only_their_smallest_holes() {
        let indexes = (0..12_000).flat_map(|pair| [pair * 100, pair * 100 + 2]);
        let mut runs = ChunkRuns::default();
        for index in indexes.clone() {
            runs.push(index);
        }
        assert!(runs.runs().len() <= MAX_RUNS);
        assert!(indexes.into_iter().all(|index| runs.contains(index)));
        assert!(runs.chunks().all(|index| index % 100 <= 2));
    }
}
