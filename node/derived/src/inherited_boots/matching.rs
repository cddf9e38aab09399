//! Finds the blocks that an old disk's boot reads in a new disk.
//!
//! A block is looked for at its old place first, and then anywhere. One that is not found has changed, as superblocks,
//! inode tables and directories do, or is zeros. It is assumed to have moved with the block before it, and otherwise to
//! have stayed, because a rebuild lays out most metadata as before.

use std::collections::HashMap;

use glimpse_protocol::blocks::BLOCKS_PER_CHUNK;

/// A block that the new disk has more often than this says nothing about where a file is.
const MAX_PLACES: usize = 4;

/// The disks are unrelated unless the new one has at least one in this many of the blocks with data.
const MIN_SHARE_DIVISOR: usize = 4;

/// A block of a disk that is not all zeros.
pub(super) struct Block {
    pub(super) number: u64,
    pub(super) fingerprint: u64,
}

/// A block that a boot reads.
pub(super) struct OrderedBlock {
    /// Blocks with a lower position are read earlier.
    pub(super) position: u32,
    pub(super) number: u64,
}

struct Wanted {
    block: OrderedBlock,
    /// `None` for zeros.
    fingerprint: Option<u64>,
    is_in_place: bool,
}

/// Takes the blocks of the old disk, then those of the new one, and then gives the result.
pub(super) struct Matcher {
    /// The blocks that the old boot reads, by ascending number.
    wanted: Vec<Wanted>,
    /// Where the new disk has each wanted fingerprint. A list ends when it is longer than [`MAX_PLACES`].
    places: HashMap<u64, Vec<u64>>,
}

impl Matcher {
    /// Starts with the blocks that the old boot reads, by ascending number.
    pub(super) fn new(blocks: Vec<OrderedBlock>) -> Self {
        let wanted = blocks.into_iter().map(|block| Wanted {
            block,
            fingerprint: None,
            is_in_place: false,
        });
        Self {
            wanted: wanted.collect(),
            places: HashMap::new(),
        }
    }

    /// Returns the indexes of the old disk's chunks that have a wanted block.
    pub(super) fn chunks(&self) -> Vec<u32> {
        let mut indexes = Vec::new();
        for wanted in &self.wanted {
            let index = (wanted.block.number / u64::from(BLOCKS_PER_CHUNK)) as u32;
            if indexes.last() != Some(&index) {
                indexes.push(index);
            }
        }
        indexes
    }

    pub(super) fn add_old_blocks(&mut self, blocks: &[Block]) {
        for block in blocks {
            if let Some(wanted) = self.wanted_at(block.number) {
                wanted.fingerprint = Some(block.fingerprint);
                self.places.entry(block.fingerprint).or_default();
            }
        }
    }

    pub(super) fn add_new_blocks(&mut self, blocks: &[Block]) {
        for block in blocks {
            let Some(places) = self.places.get_mut(&block.fingerprint) else {
                continue;
            };
            if places.len() <= MAX_PLACES {
                places.push(block.number);
            }
            if let Some(wanted) = self.wanted_at(block.number) {
                wanted.is_in_place = wanted.fingerprint == Some(block.fingerprint);
            }
        }
    }

    fn wanted_at(&mut self, number: u64) -> Option<&mut Wanted> {
        let at = (self.wanted).binary_search_by_key(&number, |wanted| wanted.block.number);
        self.wanted.get_mut(at.ok()?)
    }

    /// Returns the numbers of the new disk's blocks that its boot is expected to read, in the order of the old boot.
    pub(super) fn finish(self) -> Vec<u64> {
        let mut expected = Vec::with_capacity(self.wanted.len());
        let mut found = 0;
        // The old and the new number of the previous block.
        let mut previous: Option<(u64, u64)> = None;
        for wanted in &self.wanted {
            let old = wanted.block.number;
            let guess = match previous {
                Some((before, moved_to)) if before + 1 == old => moved_to + 1,
                _ => old,
            };
            let place = self.place_of(wanted, guess);
            found += usize::from(place.is_some());

            let new = place.unwrap_or(guess);
            previous = Some((old, new));
            expected.push((wanted.block.position, old, new));
        }

        let with_data = self
            .wanted
            .iter()
            .filter(|block| block.fingerprint.is_some());
        if found == 0 || found * MIN_SHARE_DIVISOR < with_data.count() {
            return Vec::new();
        }
        expected.sort_unstable();
        expected.into_iter().map(|(_, _, new)| new).collect()
    }

    /// Returns where the new disk has the block. Of a few places, it takes the one nearest to `guess`.
    fn place_of(&self, wanted: &Wanted, guess: u64) -> Option<u64> {
        if wanted.is_in_place {
            return Some(wanted.block.number);
        }
        let places = self.places.get(&wanted.fingerprint?)?;
        let nearest = places.iter().min_by_key(|place| place.abs_diff(guess));
        if places.len() <= MAX_PLACES {
            nearest.copied()
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each letter of a disk is the content of a block, and a dot is zeros. `boot` lists block numbers in order.
    fn map(old: &str, boot: &[u64], new: &str) -> Vec<u64> {
        let blocks_of = |disk: &str| {
            let letters = (0..)
                .zip(disk.bytes())
                .filter(|(_, letter)| *letter != b'.');
            Vec::from_iter(letters.map(|(number, letter)| Block {
                number,
                fingerprint: letter.into(),
            }))
        };
        let reads = (0..).zip(boot.iter().copied());
        let mut reads =
            Vec::from_iter(reads.map(|(position, number)| OrderedBlock { position, number }));
        reads.sort_by_key(|block| block.number);

        let mut matcher = Matcher::new(reads);
        matcher.add_old_blocks(&blocks_of(old));
        matcher.add_new_blocks(&blocks_of(new));
        matcher.finish()
    }

    #[test]
    fn blocks_are_found_in_the_order_of_the_boot() {
        // A changed block stays, or moves with the one before it.
        assert_eq!(map("s.ab.c", &[0, 5, 2, 3], "Sc....aB"), [0, 1, 6, 7]);
        // The old place wins over a copy, and a common block is not followed.
        assert_eq!(map("x.a", &[2, 0], "Xaaxxxxx"), [2, 0]);
        assert!(map("abcde", &[0, 1, 2, 3, 4], "vwxya").is_empty());
    }
}
