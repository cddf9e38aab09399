//! Simulates the cache's admission and eviction policy without storing data, for replaying traces.

use std::collections::HashMap;

use crate::eviction::{Candidate, Eviction, QueueEntry, Uses, Victims};

/// A simulated pool that tracks chunk identifiers but holds no data.
pub struct Replay {
    eviction: Eviction,
    slots: Vec<Option<Entry>>,
    by_name: HashMap<u64, u32>,
    free: Vec<u32>,
    last_generation: u32,
}

struct Entry {
    generation: u32,
    name: u64,
    uses: Uses,
    has_readers: bool,
    is_pinned: bool,
}

impl Replay {
    /// Creates a simulated pool with `slots` free slots.
    pub fn new(slots: u32) -> Self {
        Self {
            eviction: Eviction::new(slots),
            slots: (0..slots).map(|_| None).collect(),
            by_name: HashMap::new(),
            free: (0..slots).rev().collect(),
            last_generation: 0,
        }
    }

    /// Simulates a read and returns true on a hit. On a miss, inserts the chunk if a slot is available.
    pub fn read(&mut self, name: u64) -> bool {
        let found = self.find(name);
        if !found {
            self.insert(name);
        }
        found
    }

    /// Counts a read and returns true if the chunk is cached. Does not insert on a miss.
    pub fn find(&mut self, name: u64) -> bool {
        let found = self.entry(name);
        found.inspect(|entry| entry.uses.increment()).is_some()
    }

    /// Records an uncached chunk as recently seen. Returns true if it was not recorded before.
    pub fn is_first_sight(&mut self, name: u64) -> bool {
        self.eviction.insert_ghost_if_new(name)
    }

    /// Inserts an uncached chunk, if a slot is available.
    pub fn insert(&mut self, name: u64) {
        let Some(slot) = self.free.pop().or_else(|| self.evict()) else {
            return;
        };
        self.last_generation += 1;
        let generation = self.last_generation;
        if let Some(cell) = self.slots.get_mut(slot as usize) {
            *cell = Some(Entry {
                generation,
                name,
                uses: Uses::default(),
                has_readers: false,
                is_pinned: false,
            });
        }
        self.by_name.insert(name, slot);
        self.eviction.insert(QueueEntry { slot, generation }, name);
    }

    /// Returns true if the chunk is cached.
    #[cfg(test)]
    pub(crate) fn contains(&self, name: u64) -> bool {
        self.by_name.contains_key(&name)
    }

    /// Sets whether a cached chunk has readers, which prevents its eviction.
    #[cfg(test)]
    pub(crate) fn set_has_readers(&mut self, name: u64, pinned: bool) {
        if let Some(entry) = self.entry(name) {
            entry.has_readers = pinned;
        }
    }

    /// Pins a cached chunk, so that it is never evicted.
    #[cfg(test)]
    pub(crate) fn set_pinned(&mut self, name: u64) {
        if let Some(entry) = self.entry(name) {
            entry.is_pinned = true;
        }
    }

    /// Drops a chunk explicitly, bypassing the eviction policy.
    #[cfg(test)]
    pub(crate) fn forget(&mut self, name: u64) {
        if let Some(slot) = self.by_name.remove(&name) {
            if let Some(cell) = self.slots.get_mut(slot as usize) {
                *cell = None;
            }
            self.free.push(slot);
        }
    }

    fn entry(&mut self, name: u64) -> Option<&mut Entry> {
        let slot = *self.by_name.get(&name)?;
        self.slots.get_mut(slot as usize)?.as_mut()
    }

    fn evict(&mut self) -> Option<u32> {
        let slots = &self.slots;
        let queued = self.eviction.choose_victim(Victims::Any, |queued| {
            let entry = slots.get(queued.slot as usize)?.as_ref()?;
            (entry.generation == queued.generation).then_some(Candidate {
                uses: &entry.uses,
                has_readers: entry.has_readers,
                is_pinned: entry.is_pinned,
                key: entry.name,
            })
        })?;
        let evicted = self.slots.get_mut(queued.slot as usize)?.take()?;
        self.by_name.remove(&evicted.name);
        Some(queued.slot)
    }

    #[cfg(test)]
    pub(crate) fn ghost_count(&self) -> usize {
        self.eviction.ghost_count()
    }
}
