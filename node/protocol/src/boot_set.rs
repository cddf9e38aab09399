//! Boot sets: which bytes of an image's data a machine reads while it boots, in the order of first use. A set keeps the
//! last few boots, and derives from them what to prefetch.

mod boot;

use std::collections::HashMap;

use serde::{Deserialize, Serialize};

pub use self::boot::{Boot, Recording};

/// The query with which a caller asks for an [`Answer`]. Without it, a node lists only the chunks of each boot.
pub const RANGES_QUERY: &str = "form=ranges";

/// Maximum length of a boot that is given as a list of chunks.
pub const MAX_LISTED_CHUNKS: usize = 1024;

/// Number of boots kept per image.
pub const MAX_BOOTS: usize = 4;

/// The most recent finished boots of an image, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BootSet {
    /// The boots of which only the chunk indexes are known. They count only while there is no exact one.
    pub boots: Vec<Vec<u32>>,
    /// The boots whose ranges are known.
    pub exact: Vec<Boot>,
}

impl BootSet {
    /// Adds a boot of an image of `count` chunks. Returns `false` and adds nothing if it is empty or out of range.
    pub fn add(&mut self, boot: Boot, count: u32) -> bool {
        let is_valid = !boot.is_empty() && boot.is_within(count);
        if is_valid {
            push_newest(&mut self.exact, boot);
        }
        is_valid
    }

    /// Works like [`Self::add`] for a list of chunk indexes, which must also not be too long.
    pub fn add_chunks(&mut self, chunks: &[u32], count: u32) -> bool {
        let is_valid = (1..=MAX_LISTED_CHUNKS).contains(&chunks.len())
            && chunks.iter().all(|index| *index < count);
        if is_valid {
            push_newest(&mut self.boots, Boot::from_chunks(chunks).chunks());
        }
        is_valid
    }

    /// Returns the number of boots that count.
    pub fn boot_count(&self) -> usize {
        if self.exact.is_empty() {
            self.boots.len()
        } else {
            self.exact.len()
        }
    }

    /// Returns what at least half of the boots read, ordered by how early it was read.
    pub fn merged(&self) -> Boot {
        if self.exact.is_empty() {
            let boots = self.boots.iter().map(|chunks| Boot::from_chunks(chunks));
            read_by_half(&Vec::from_iter(boots))
        } else {
            read_by_half(&self.exact)
        }
    }

    /// Returns the merged set together with `provisional` (see [`Answer`]). The more exact one comes first.
    pub fn merged_with(&self, provisional: &Boot) -> Boot {
        if self.exact.is_empty() {
            provisional.followed_by(&self.merged())
        } else {
            self.merged().followed_by(provisional)
        }
    }

    /// Returns the indexes of the chunks that the merged set touches, in order.
    pub fn chunks(&self) -> Vec<u32> {
        self.merged().chunks()
    }
}

fn push_newest<T>(boots: &mut Vec<T>, boot: T) {
    boots.push(boot);
    boots.drain(..boots.len().saturating_sub(MAX_BOOTS));
}

fn read_by_half(boots: &[Boot]) -> Boot {
    // Of up to four boots, half is one or two.
    const { assert!(MAX_BOOTS <= 4) };
    let mut read_once_and_twice = HashMap::<u32, (u64, u64)>::new();
    let mut reads = Vec::new();
    for boot in boots {
        let mut position = 0;
        for (index, mask) in boot.masks() {
            let (once, twice) = read_once_and_twice.entry(index).or_default();
            *twice |= *once & mask;
            *once |= mask;
            reads.push((position, index, mask));
            position += mask.count_ones();
        }
    }
    reads.sort_unstable();

    let mut merged = Recording::default();
    for (_, index, mask) in reads {
        let (once, twice) = read_once_and_twice.get(&index).copied().unwrap_or_default();
        merged.add_mask(index, mask & if boots.len() > 2 { twice } else { once });
    }
    merged.boot().clone()
}

/// What an edge tells a node about one boot.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// A random number by which a report replaces the earlier ones of the same boot.
    pub id: u64,
    /// Whether the boot is still being recorded. A running boot without ranges is withdrawn.
    pub is_running: bool,
    /// What the machine has read.
    pub ranges: Boot,
    /// The first chunks of a finished boot. They count only if there are no ranges.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub chunks: Vec<u32>,
}

/// A node's answer to a request with [`RANGES_QUERY`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Answer {
    /// The finished boots. The answer to the report of a running boot leaves them out.
    #[serde(flatten)]
    pub set: BootSet,
    /// What a running boot has read so far, and then what the image inherits. It depends on which images the caller may
    /// download, so it must not be kept for other callers.
    pub provisional: Boot,
    /// Whether the node has stored the reported boot. It ignores one that adds little.
    pub is_stored: bool,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parts::PART_BYTES;

    #[test]
    fn boot_set_lists_commonly_read_chunks() {
        let mut set = BootSet::default();
        assert!(set.add_chunks(&[7, 7, 8], 10));
        assert_eq!(set.chunks(), [7, 8]);
        for boot in [[0, 5, 2], [0, 5, 9], [0, 2, 5], [0, 5, 3]] {
            set.add_chunks(&boot, 10);
        }
        assert_eq!(set.chunks(), [0, 2, 5]);
        for none in [vec![], vec![2000], (0..1025).collect()] {
            assert!(!set.add_chunks(&none, 2000));
        }
    }

    #[test]
    fn exact_boot_wins_over_stored_chunks() {
        let mut set: BootSet = serde_json::from_str(r#"{"boots": [[0, 2]]}"#).unwrap();
        let whole_chunks = [0..1 << 20, 2 << 20..3 << 20];
        assert_eq!(set.merged().byte_ranges(u64::MAX), whole_chunks);

        let exact = [9 * PART_BYTES..10 * PART_BYTES, 0..PART_BYTES];
        assert!(set.add(Boot::from_iter(exact.clone()), 3));
        assert_eq!(set.merged().byte_ranges(u64::MAX), exact);
    }
}
