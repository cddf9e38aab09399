//! The eviction policy: S3-FIFO (Yang et al., SOSP 2023). It works on slot numbers and does no I/O.
//!
//! New entries go into a small queue (a fiftieth of the slots). An entry that has been read again by the time it
//! reaches the front moves to the main queue. The others are evicted and remembered for a while as ghosts. A ghost that
//! is inserted again goes straight to the main queue. A scan of a large image therefore passes through the small queue
//! without evicting frequently read chunks. A hit only increments a counter: it moves nothing and takes no lock.
//!
//! The policy and its constants were chosen by replaying traces (see `EVICTION.md` in this crate's directory).
//!
//! The `foyer` crate does not fit. Its victim may still be pinned, so the slot becomes free only later, and it evicts
//! only when an insertion requires it. A pool with a hard limit must be able to request victims until it finds a free
//! one or knows that there is none. A queue entry also costs 8 bytes here instead of 148.

use std::{
    collections::{HashSet, VecDeque},
    sync::atomic::{AtomicU8, Ordering},
};

/// Maximum value of a cached chunk's read counter.
const MAX_USES: u8 = 15;
/// The read counter of a chunk that was cached before anyone read it. The first read sets the counter to 0, as a fill
/// does.
const UNREAD: u8 = u8::MAX;
/// Reads that a chunk needs while in the small queue to be promoted to the main queue.
const PROMOTE_USES: u8 = 1;
/// The small queue's target size is the number of slots divided by this.
const SMALL_QUEUE_DIVISOR: usize = 50;

/// An entry of an eviction queue. The generation changes with each new chunk in the slot, which reveals stale entries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct QueueEntry {
    pub(crate) slot: u32,
    pub(crate) generation: u32,
}

/// The state of an eviction candidate, as reported by the owner of the slots.
pub(crate) struct Candidate<'a> {
    pub(crate) uses: &'a Uses,
    /// The slot has readers and cannot be evicted now.
    pub(crate) has_readers: bool,
    /// The chunk is pinned and must not be evicted.
    pub(crate) is_pinned: bool,
    /// A short form of the chunk's digest.
    pub(crate) key: u64,
}

/// Counts the reads of a cached chunk, up to `MAX_USES`.
#[derive(Default)]
pub(crate) struct Uses(AtomicU8);

impl Uses {
    /// Records one read.
    pub(crate) fn increment(&self) {
        let uses = self.0.load(Ordering::Relaxed);
        if uses != MAX_USES {
            // A concurrent increment may be lost. That is fine, since the count is only a hint.
            self.0.store(uses.wrapping_add(1), Ordering::Relaxed);
        }
    }

    /// Records that nobody has read the chunk yet, so that its first read does not count as a repeated one.
    pub(crate) fn set_unread(&self) {
        self.0.store(UNREAD, Ordering::Relaxed);
    }

    pub(crate) fn get(&self) -> u8 {
        match self.0.load(Ordering::Relaxed) {
            UNREAD => 0,
            uses => uses,
        }
    }

    pub(crate) fn set(&self, uses: u8) {
        self.0.store(uses.min(MAX_USES), Ordering::Relaxed);
    }
}

/// Which chunks may be evicted to make room for a new one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Victims {
    /// No chunk. Only free slots are used.
    None,
    /// Chunks in the small queue that were read at most once, while that queue is longer than its target.
    Cold,
    /// Any chunk that is neither pinned nor being read.
    Any,
}

/// The S3-FIFO state: the small, main and ghost queues.
#[derive(Default)]
pub(crate) struct Eviction {
    small: VecDeque<QueueEntry>,
    main: VecDeque<QueueEntry>,
    ghosts: VecDeque<u64>,
    ghost_keys: HashSet<u64>,
    /// Once the small queue has this many entries, victims are taken from it first.
    small_target: usize,
    /// Maximum length of the ghost queue.
    max_ghosts: usize,
}

impl Eviction {
    /// Creates empty queues for a pool of `slots` slots.
    pub(crate) fn new(slots: u32) -> Self {
        let slots = slots as usize;
        Self {
            small_target: (slots / SMALL_QUEUE_DIVISOR).max(1),
            max_ghosts: slots,
            ..Self::default()
        }
    }

    /// Inserts a new entry: into the main queue if it is a ghost, otherwise into the small queue.
    pub(crate) fn insert(&mut self, entry: QueueEntry, key: u64) {
        if self.ghost_keys.remove(&key) {
            // The key stays in the ghost queue until it reaches the front, although it is no longer a ghost.
            self.main.push_back(entry);
        } else {
            self.small.push_back(entry);
        }
    }

    /// Returns true if `key` is a ghost, that is, it was recently evicted from the small queue.
    pub(crate) fn is_ghost(&self, key: u64) -> bool {
        self.ghost_keys.contains(&key)
    }

    /// Records `key` as recently evicted (a "ghost"). Returns true if it was not recorded before.
    pub(crate) fn insert_ghost_if_new(&mut self, key: u64) -> bool {
        let first = !self.is_ghost(key);
        if first {
            self.add_ghost(key);
        }
        first
    }

    /// Inserts an entry that was cached before a restart into the main queue.
    pub(crate) fn restore_to_main_queue(&mut self, entry: QueueEntry) {
        self.main.push_back(entry);
    }

    /// Returns the number of entries in the small and main queues, including those whose chunk has been dropped.
    pub(crate) fn len(&self) -> usize {
        self.small.len() + self.main.len()
    }

    /// Drops stale entries, which are those for which `is_current` returns false.
    pub(crate) fn remove_stale(&mut self, is_current: impl Fn(QueueEntry) -> bool) {
        self.small.retain(|entry| is_current(*entry));
        self.main.retain(|entry| is_current(*entry));
    }

    /// Chooses the entry to evict, or returns `None` if every entry is pinned, being read or not among `victims`.
    /// `inspect` returns an entry's state, or `None` if its chunk is gone. The caller must keep read counts from rising
    /// during the call.
    pub(crate) fn choose_victim<'a>(
        &mut self,
        victims: Victims,
        inspect: impl Fn(QueueEntry) -> Option<Candidate<'a>>,
    ) -> Option<QueueEntry> {
        // An entry whose chunk is pinned or being read cannot be evicted, so the loop skips it and queues it again.
        // `skipped_small` and `skipped_main` count the skips in each queue. Once all of a queue's entries have been
        // skipped, that queue has no victim. The loop ends because every other step removes an entry, promotes one or
        // lowers a read count.
        let mut skipped_small = 0;
        let mut skipped_main = 0;
        loop {
            let small_has = skipped_small < self.small.len();
            let main_has = skipped_main < self.main.len();
            let from_small = match (small_has, main_has) {
                (false, false) => return None,
                (true, true) => self.small.len() >= self.small_target,
                (small_has, _) => small_has,
            };
            let is_allowed = match victims {
                Victims::None => false,
                Victims::Cold => from_small && self.small.len() > self.small_target,
                Victims::Any => true,
            };
            if !is_allowed {
                return None;
            }

            let queue = if from_small {
                &mut self.small
            } else {
                &mut self.main
            };
            let entry = queue.pop_front()?;
            let Some(candidate) = inspect(entry) else {
                continue;
            };

            let uses = candidate.uses.get();
            if from_small && candidate.is_pinned {
                // Move the pinned chunk to the main queue, so that it leaves the small queue's room to new entries.
                self.main.push_back(entry);
                skipped_main += 1;
            } else if candidate.has_readers || candidate.is_pinned {
                queue.push_back(entry);
                if from_small {
                    skipped_small += 1;
                } else {
                    skipped_main += 1;
                }
            } else if from_small && uses < PROMOTE_USES {
                self.add_ghost(candidate.key);
                return Some(entry);
            } else if !from_small && uses == 0 {
                return Some(entry);
            } else {
                let left = if from_small { 0 } else { uses - 1 };
                candidate.uses.set(left);
                self.main.push_back(entry);
                skipped_main = 0;
            }
        }
    }

    /// Returns the length of the ghost queue.
    #[cfg(test)]
    pub(crate) fn ghost_count(&self) -> usize {
        self.ghosts.len()
    }

    /// Records `key` as a ghost, dropping the oldest ghost if the queue is full.
    fn add_ghost(&mut self, key: u64) {
        if self.max_ghosts == 0 {
            // The cache runs without a disk, so the pool has no slots and keeps no ghosts.
            return;
        }
        while self.ghosts.len() >= self.max_ghosts {
            if let Some(oldest) = self.ghosts.pop_front() {
                self.ghost_keys.remove(&oldest);
            }
        }
        if self.ghost_keys.insert(key) {
            self.ghosts.push_back(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::{replay::Replay, tests::split_mix::SplitMix64};

    #[test]
    fn scan_keeps_frequently_read_chunks() {
        let mut pool = Replay::new(100);
        for _ in 0..4 {
            for name in 0..50 {
                pool.read(name);
            }
        }
        for name in 1_000..3_000 {
            pool.read(name);
        }
        let kept = (0..50).filter(|name| pool.contains(*name)).count();
        assert!(kept >= 45, "{kept} of 50");
    }

    #[test]
    fn recently_evicted_chunk_enters_main_queue() {
        let mut pool = Replay::new(20);
        for name in 0..21 {
            pool.read(name);
        }
        assert!(!pool.contains(0));
        pool.read(0);
        for name in 100..110 {
            pool.read(name);
        }
        assert!(pool.contains(0));
        assert!(!pool.contains(1));
    }

    #[test]
    fn chunks_with_readers_are_never_evicted() {
        let mut pool = Replay::new(10);
        for name in 0..10 {
            pool.read(name);
            pool.set_has_readers(name, true);
        }
        for name in 10..13 {
            assert!(!pool.read(name));
            assert!(!pool.contains(name));
        }
        pool.set_has_readers(4, false);
        assert!(!pool.read(20));
        assert!(pool.contains(20) && !pool.contains(4));
    }

    #[test]
    fn pinned_chunks_leave_room_for_new_entries() {
        let mut pool = Replay::new(200);
        for name in 0..100 {
            pool.read(name);
            pool.set_pinned(name);
        }
        // The unpinned chunks are read often.
        for _ in 0..4 {
            for name in 100..200 {
                pool.read(name);
            }
        }
        for name in 1_000..1_400 {
            pool.read(name);
            // The previous chunk stays long enough to be read again.
            assert!(name < 1_010 || pool.contains(name - 1), "{name}");
        }
        assert!((0..100).all(|name| pool.contains(name)));
    }

    #[test]
    fn eviction_succeeds_whenever_a_chunk_is_evictable() {
        let mut numbers = SplitMix64(1);
        for _ in 0..300 {
            let slots = 1 + numbers.below(40);
            let mut pool = Replay::new(slots as u32);
            for _ in 0..200 {
                pool.read(numbers.below(80));
                if numbers.below(8) == 0 {
                    // This leaves a stale queue entry.
                    pool.forget(numbers.below(80));
                }
                let held: Vec<u64> = (0..2_000).filter(|name| pool.contains(*name)).collect();
                let mut can = false;
                for name in &held {
                    let pinned = numbers.below(3) == 0;
                    pool.set_has_readers(*name, pinned);
                    can |= !pinned;
                }
                let name = 1_000 + numbers.below(1_000);
                if held.len() as u64 == slots && !pool.contains(name) {
                    pool.read(name);
                    assert_eq!(pool.contains(name), can);
                }
            }
            assert!(pool.ghost_count() <= slots as usize);
        }
    }
}
