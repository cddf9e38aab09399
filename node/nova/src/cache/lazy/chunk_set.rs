//! A set of chunk indexes whose memory and time depend on the number of its runs, and not on their lengths.

use std::{collections::BTreeMap, ops::Range};

#[derive(Default)]
pub(super) struct ChunkSet {
    /// The end of each run by its start. Runs may touch, but do not overlap.
    runs: BTreeMap<u32, u32>,
    count: usize,
}

impl ChunkSet {
    pub(super) fn count(&self) -> usize {
        self.count
    }

    /// Returns the parts of `range` that are in the set, in order.
    pub(super) fn runs_in(&self, range: Range<u32>) -> impl Iterator<Item = Range<u32>> + '_ {
        let Range { start, end } = range;
        let before = self.runs.range(..start).next_back();
        let runs = before
            .into_iter()
            .chain(self.runs.range(start..end.max(start)));
        runs.map(move |(from, to)| start.max(*from)..end.min(*to))
            .filter(|run| !run.is_empty())
    }

    pub(super) fn contains(&self, index: u32) -> bool {
        let last = self.runs.range(..=index).next_back();
        last.is_some_and(|(_, end)| index < *end)
    }

    /// Adds a run that is not empty.
    pub(super) fn insert(&mut self, run: Range<u32>) {
        self.remove(run.clone());
        self.runs.insert(run.start, run.end);
        self.count += run.len();
    }

    /// Removes a run that is not empty.
    pub(super) fn remove(&mut self, run: Range<u32>) {
        while let Some((&start, &end)) = self.runs.range(..run.end).next_back()
            && end > run.start
        {
            self.runs.remove(&start);
            self.count -= (start.max(run.start)..end.min(run.end)).len();
            if end > run.end {
                self.runs.insert(run.end, end);
            }
            if start < run.start {
                self.runs.insert(start, run.start);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn chunk_set_agrees_with_a_set_of_single_chunks() {
        let (mut set, mut expected) = (ChunkSet::default(), BTreeSet::new());
        for step in 0..500_u32 {
            let start = step * 37 % 61;
            let run = start..start + 1 + step % 11;
            if step % 5 < 2 {
                set.insert(run.clone());
                expected.extend(run);
            } else {
                set.remove(run.clone());
                expected.retain(|index| !run.contains(index));
            }

            assert_eq!(set.count(), expected.len());
            assert!((0..80).all(|index| set.contains(index) == expected.contains(&index)));
            let found = set.runs_in(20..50).flatten();
            assert!(found.eq(expected.range(20..50).copied()));
        }
    }
}
