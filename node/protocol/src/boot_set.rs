//! Tracks which chunks of an image are read in the first minutes of a boot. It keeps the last few boots and derives
//! from them the chunks to prefetch.

use std::collections::{HashMap, HashSet};

use serde::{Deserialize, Serialize};

/// Maximum number of chunks recorded for one boot. A client that reads more is copying the image, not booting from it.
pub const MAX_BOOT_CHUNKS: usize = 1024;

/// Number of boots kept per image.
const MAX_BOOTS: usize = 4;

/// The most recent boots of an image, oldest first. Each lists its chunk indexes in the order they were first read.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BootSet {
    /// The chunk indexes of each boot.
    pub boots: Vec<Vec<u32>>,
}

impl BootSet {
    /// Records the chunk indexes that one boot read from an image of `count` chunks. Returns `false` and records
    /// nothing if the list is empty, is too long or has an index out of range.
    pub fn add(&mut self, mut boot: Vec<u32>, count: u32) -> bool {
        let mut seen = HashSet::new();
        boot.retain(|index| seen.insert(*index));
        let is_boot =
            (1..=MAX_BOOT_CHUNKS).contains(&boot.len()) && boot.iter().all(|index| *index < count);
        if is_boot {
            self.boots.push(boot);
            self.boots
                .drain(..self.boots.len().saturating_sub(MAX_BOOTS));
        }
        is_boot
    }

    /// Returns the chunks that at least half of the boots read, ordered by how early they were read.
    pub fn chunks(&self) -> Vec<u32> {
        let mut reads = HashMap::new();
        for (position, index) in self.boots.iter().flat_map(|boot| boot.iter().enumerate()) {
            let (count, earliest) = reads.entry(*index).or_insert((0, position));
            *count += 1;
            *earliest = position.min(*earliest);
        }
        reads.retain(|_, (count, _)| *count * 2 >= self.boots.len());
        let mut chunks: Vec<_> = reads.into_iter().collect();
        chunks.sort_unstable_by_key(|(index, (_, earliest))| (*earliest, *index));
        chunks.into_iter().map(|(index, _)| index).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boot_set_lists_commonly_read_chunks() {
        let mut set = BootSet::default();
        assert!(set.add(vec![7, 7, 8], 10));
        assert_eq!(set.chunks(), [7, 8]);
        for boot in [[0, 5, 2], [0, 5, 9], [0, 2, 5], [0, 5, 3]] {
            set.add(boot.into(), 10);
        }
        assert_eq!(set.chunks(), [0, 2, 5]);
        for none in [vec![], vec![2000], (0..1025).collect()] {
            assert!(!set.add(none, 2000));
        }
    }
}
