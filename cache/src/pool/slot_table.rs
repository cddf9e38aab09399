//! The slot table used by both tiers. It maps digests to slots and drives eviction, regardless of what backs the slots.
//!
//! A slot is free, being filled, or holding a chunk, and only its single [`SlotHandle`] can write to it. When the slot
//! is not being filled, that handle is either in the free list or in a [`Slot`] shared by all readers of the chunk. The
//! last owner to drop the slot, whether the table or a reader, returns the handle to the free list.

use std::{
    collections::{HashMap, HashSet, hash_map::Entry},
    hash::{BuildHasher as _, RandomState},
    sync::{
        Arc, LazyLock,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use foldhash::{SharedSeed, fast::SeedableRandomState};

use super::{
    checksum,
    index::{IndexEntry, PINNED_PRIORITY, SlotContents},
    map::{Residency, SlotHandle},
    slot::{FreeList, PoolMillis, Slot, VerifyIntervals},
};
use crate::{
    chunk::ChunkName,
    eviction::{Candidate, Eviction, QueueEntry, Victims},
    sync::RwLock,
};

/// Whether an audit reads chunks from disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    /// Skip a chunk that has no pages in memory. Such a chunk is verified anyway before it is served.
    Memory,
    /// Also verify chunks that have to be read from disk.
    Disk,
}

/// The slot table of one tier. Methods that add or drop chunks are private to `pool`, because the disk tier must record
/// each such change in its index.
pub(crate) struct SlotTable {
    free: Arc<FreeList>,
    state: RwLock<State>,
    evictions: AtomicU64,
    intervals: VerifyIntervals,
}

struct State {
    by_name: HashMap<ChunkName, u32, SeedableRandomState>,
    /// The slots indexed by number, up to the highest number used so far.
    by_number: Vec<Option<Arc<Slot>>>,
    eviction: Eviction,
    /// Short digests of the pinned chunks, which are never evicted.
    pinned: HashSet<u64>,
    last_generation: u32,
}

/// Generation number of the chunks restored at startup. Later generations start at 1.
const RESTORED_GENERATION: u32 = 0;

impl SlotTable {
    /// Creates a table for at most `slots` slots, from the existing slot handles and the contents that the index
    /// recorded for them.
    pub(super) fn new(
        slots: u32,
        intervals: VerifyIntervals,
        handles: Vec<(SlotHandle, Option<IndexEntry>)>,
    ) -> Self {
        let numbers = handles
            .iter()
            .map(|(handle, _)| handle.number() as usize + 1);
        let numbers = numbers.max().unwrap_or(0);
        let entries = handles.iter().filter_map(|(_, entry)| entry.as_ref());
        let pinned = entries
            .clone()
            .filter(|entry| entry.priority == PINNED_PRIORITY);
        let mut state = State {
            by_name: HashMap::with_capacity_and_hasher(entries.clone().count(), seeded_hasher()),
            by_number: Vec::new(),
            eviction: Eviction::new(slots),
            pinned: pinned
                .map(|entry| entry.contents.name.short_digest())
                .collect(),
            last_generation: RESTORED_GENERATION,
        };
        state.by_number.resize_with(numbers, Option::default);

        let free = Arc::new(FreeList::new(slots));
        for (handle, entry) in handles {
            let left = match entry {
                Some(entry) => state.restore_indexed_slot(handle, entry, &free),
                None => Some(handle),
            };
            if let Some(handle) = left {
                free.lock().push_front(handle);
            }
        }

        Self {
            free,
            state: RwLock::new(state),
            evictions: AtomicU64::new(0),
            intervals,
        }
    }

    /// Returns the slot recorded as holding the chunk, which may not have been verified yet. Counts as a read for
    /// eviction.
    pub(crate) fn find(&self, name: ChunkName) -> Option<Arc<Slot>> {
        let slot = {
            let state = self.state.read();
            let number = *state.by_name.get(&name)?;
            Arc::clone(state.slot_at(number)?)
        };
        slot.eviction_counter().increment();
        Some(slot)
    }

    /// Returns the chunk as a slice that pins the slot, or `None` if it must be verified first.
    pub(crate) fn verified_bytes(&self, slot: &Arc<Slot>) -> Option<Bytes> {
        slot.is_servable(&self.intervals).then(|| slot.pin())
    }

    /// Converts the slot into a slice that pins it, or returns the slot if it must be verified first.
    pub(crate) fn try_into_bytes(&self, slot: Arc<Slot>) -> Result<Bytes, Arc<Slot>> {
        if slot.is_servable(&self.intervals) {
            Ok(slot.into_bytes())
        } else {
            Err(slot)
        }
    }

    /// Reads a whole slot, verifies it against its digest and returns its bytes if they are intact. Blocks.
    pub(super) fn verify(&self, slot: &Arc<Slot>) -> Option<Bytes> {
        // Verifying loads the slot's pages into memory. Mark it first, so that no other reader serves them unverified.
        slot.mark_unverified();
        verify_slot_contents(slot).then(|| {
            slot.mark_verified(self.intervals.now());
            slot.pin()
        })
    }

    /// Returns the slot with this number if it holds a chunk. Does not affect eviction order.
    pub(crate) fn slot(&self, number: u32) -> Option<Arc<Slot>> {
        self.state.read().slot_at(number).cloned()
    }

    /// Returns the exclusive upper bound of the slot numbers used so far.
    pub(crate) fn slot_number_bound(&self) -> u32 {
        u32::try_from(self.state.read().by_number.len()).unwrap_or(u32::MAX)
    }

    /// Verifies a slot for an audit and returns whether it is intact, or `None` if `reach` excludes it. Concurrent
    /// readers do not wait for the audit, and no more of the chunk stays in memory than before. Blocks.
    pub(super) fn audit(&self, slot: &Arc<Slot>, reach: Reach) -> Option<bool> {
        let all = match slot.residency() {
            Residency::None if reach == Reach::Memory => return None,
            Residency::None | Residency::Part => false,
            Residency::All => true,
        };
        if !all {
            // The audit loads the missing pages. Mark the slot first, so that no reader serves them unverified.
            slot.mark_unverified();
        }
        let good = verify_slot_contents(slot);
        if !good {
            slot.mark_unverified();
        } else if all {
            slot.mark_verified(self.intervals.now());
        } else if !slot.is_verified() {
            // No reader needed the chunk in the meantime, so drop its pages. A failure to do so is harmless.
            let _ = slot.drop_pages();
        }
        Some(good)
    }

    /// Drops a chunk's pages from memory, so that its next read verifies what the disk has. Blocks.
    pub(crate) fn drop_pages(&self, name: ChunkName) {
        if let Some(slot) = self.find(name) {
            slot.mark_unverified();
            // A failure only leaves the pages where they are.
            let _ = slot.drop_pages();
        }
    }

    /// Returns how often this tier verifies its chunks.
    pub(super) fn intervals(&self) -> &VerifyIntervals {
        &self.intervals
    }

    /// Returns the current time on this tier's clock.
    pub(super) fn now(&self) -> PoolMillis {
        self.intervals.now()
    }

    /// Registers a newly written slot as holding a chunk with checksum `sum`. `resident_at` is when the verified bytes
    /// were put into memory, or `None` if they must be read from disk. If another slot already holds the chunk, frees
    /// `handle` and returns that slot.
    pub(super) fn insert(
        &self,
        handle: SlotHandle,
        contents: SlotContents,
        sum: u64,
        resident_at: Option<PoolMillis>,
    ) -> Arc<Slot> {
        let slot = {
            let mut state = self.state.write();
            let other = state.by_name.get(&contents.name).copied();
            if let Some(slot) = other.and_then(|number| state.slot_at(number)) {
                let slot = Arc::clone(slot);
                drop(state);
                self.free.lock().push_back(handle);
                return slot;
            }
            state.insert_slot(handle, contents, &self.free)
        };
        slot.set_checksum(sum);
        if let Some(at) = resident_at {
            slot.mark_verified(at);
        }
        slot
    }

    /// Drops the chunk in `slot` and returns the slot's number, if that is still the chunk's current slot.
    pub(super) fn remove(&self, slot: &Arc<Slot>) -> Option<u32> {
        let removed = {
            let mut state = self.state.write();
            let number = state.current_slot_number(slot)?;
            state.remove_slot(number)?
        };
        Some(removed.number())
    }

    /// Returns true if `slot` is still the current slot of its chunk.
    pub(crate) fn is_current_chunk_slot(&self, slot: &Arc<Slot>) -> bool {
        self.state.read().current_slot_number(slot).is_some()
    }

    /// Drops a chunk and returns its slot number and length, if it was cached. Current readers can continue to read it.
    pub(super) fn forget(&self, name: ChunkName) -> Option<(u32, u32)> {
        let removed = {
            let mut state = self.state.write();
            let number = *state.by_name.get(&name)?;
            state.remove_slot(number)?
        };
        Some((removed.number(), removed.contents().len))
    }

    /// Evicts the least valuable chunk and returns its slot number. Returns `None` if none of `victims` can go.
    pub(super) fn evict(&self, victims: Victims) -> Option<u32> {
        let removed = {
            let mut state = self.state.write();
            let State {
                eviction,
                by_number,
                pinned,
                ..
            } = &mut *state;
            let chosen = eviction.choose_victim(victims, |entry| {
                let candidate = eviction_candidate(by_number, entry)?;
                let is_pinned = pinned.contains(&candidate.key);
                Some(Candidate {
                    is_pinned,
                    ..candidate
                })
            });
            state.remove_slot(chosen?.slot)?
        };
        self.evictions.fetch_add(1, Ordering::Relaxed);
        Some(removed.number())
    }

    /// Replaces the set of pinned chunks, which are never evicted. The chunks are given by their short digests
    /// ([`ChunkName::short_digest`]).
    pub(crate) fn set_pinned(&self, pinned: HashSet<u64>) {
        self.state.write().pinned = pinned;
    }

    /// Takes a free slot, calling `make_room` until there is one. Returns `None` if `make_room` gives up and no slot is
    /// free.
    pub(super) fn take_free(&self, make_room: impl Fn() -> bool) -> Option<SlotHandle> {
        let free = || self.free.take();
        loop {
            let handle = free();
            if handle.is_some() {
                return handle;
            }
            if !make_room() {
                // A reader may have released a slot in the meantime.
                return free();
            }
        }
    }

    /// Returns true if the free list is not empty.
    pub(super) fn has_free(&self) -> bool {
        !self.free.lock().is_empty()
    }

    /// Adds slots to the free list. They are used in the given order, before the slots already there.
    pub(super) fn add_free(&self, handles: Vec<SlotHandle>) {
        self.free.lock().extend(handles.into_iter().rev());
    }

    /// Frees a slot that was taken with [`SlotTable::take_free`] but could not be written. All other free slots are
    /// handed out before it, so that the next fill does not run into the same problem.
    pub(super) fn return_unused(&self, handle: SlotHandle) {
        self.free.lock().push_front(handle);
    }

    /// Returns the digest and length of the chunk in the slot with this number.
    pub(super) fn slot_contents(&self, number: u32) -> Option<SlotContents> {
        let state = self.state.read();
        state.slot_at(number).map(|slot| slot.contents())
    }

    /// Returns the eviction priority of each slot's chunk, as stored in [`IndexEntry`], indexed by slot number.
    pub(super) fn eviction_priorities(&self) -> Vec<u8> {
        let state = self.state.read();
        let priority = |slot: &Arc<Slot>| {
            if state.pinned.contains(&slot.name().short_digest()) {
                PINNED_PRIORITY
            } else {
                slot.eviction_counter().get()
            }
        };
        let slots = state.by_number.iter();
        slots
            .map(|slot| slot.as_ref().map_or(0, priority))
            .collect()
    }

    /// Returns the digests in `names` that are not in this tier, keeping duplicates. Does not affect eviction order.
    pub(crate) fn filter_uncached(&self, names: &[ChunkName]) -> Vec<ChunkName> {
        let state = self.state.read();
        let is_missing = |name: &ChunkName| !state.by_name.contains_key(name);
        names.iter().copied().filter(is_missing).collect()
    }

    /// Returns the digests of all chunks in this tier.
    pub(crate) fn names(&self) -> Vec<ChunkName> {
        self.state.read().by_name.keys().copied().collect()
    }

    /// Records the chunk as recently evicted (a "ghost"). Returns true if it was not recorded before.
    pub(crate) fn insert_ghost_if_new(&self, name: ChunkName) -> bool {
        let mut state = self.state.write();
        state.eviction.insert_ghost_if_new(name.short_digest())
    }

    /// Returns true if the chunk is recorded as recently evicted.
    pub(super) fn is_ghost(&self, name: ChunkName) -> bool {
        self.state.read().eviction.is_ghost(name.short_digest())
    }

    /// Returns the number of occupied slots.
    pub(super) fn occupied_slot_count(&self) -> u64 {
        self.state.read().by_name.len() as u64
    }

    /// Returns the number of slots that are quarantined because their contents became corrupt.
    pub(crate) fn quarantined_count(&self) -> u64 {
        self.free.quarantined_count() as u64
    }

    /// Returns the number of evictions so far.
    pub(crate) fn evictions(&self) -> u64 {
        self.evictions.load(Ordering::Relaxed)
    }

    #[cfg(test)]
    pub(super) fn queue_len(&self) -> usize {
        self.state.read().eviction.len()
    }
}

/// Returns a hasher with secret seeds, because a user could otherwise search for data whose digests share a bucket.
/// The seeds come from the operating system. foldhash would derive its own from memory addresses.
fn seeded_hasher() -> SeedableRandomState {
    fn random() -> u64 {
        RandomState::new().hash_one(())
    }
    static SHARED: LazyLock<SharedSeed> = LazyLock::new(|| SharedSeed::from_u64(random()));
    SeedableRandomState::with_seed(random(), &SHARED)
}

/// Reads a whole slot and returns true if it matches its digest, or the checksum of bytes that matched the digest
/// earlier. A slot whose verified contents have changed is quarantined once it is free.
fn verify_slot_contents(slot: &Slot) -> bool {
    let compare = || {
        let bytes = slot.bytes();
        // Compute the checksum before the digest. If the bytes change between the two steps, this order never records a
        // checksum of bytes that did not match the digest.
        let sum = checksum::compute_checksum(&[bytes]);
        let good = sum == slot.checksum() || ChunkName::of([bytes]) == slot.contents().name;
        if good {
            slot.set_checksum(sum);
        }
        good
    };
    // An unreadable slot counts as corrupt.
    let good = slot.fault_in_pages().is_ok() && compare();
    if !good {
        slot.mark_corrupt();
    }
    good
}

/// Returns the eviction candidate for a queue entry, or `None` if the entry is stale.
fn eviction_candidate(by_number: &[Option<Arc<Slot>>], entry: QueueEntry) -> Option<Candidate<'_>> {
    let slot = by_number.get(entry.slot as usize)?.as_ref()?;
    (slot.generation() == entry.generation).then(|| Candidate {
        uses: slot.eviction_counter(),
        // The slot cannot gain a first reader after this check, because that needs the table's lock, which the caller
        // holds.
        has_readers: Arc::strong_count(slot) > 1,
        is_pinned: false,
        key: slot.contents().name.short_digest(),
    })
}

impl State {
    fn slot_at(&self, number: u32) -> Option<&Arc<Slot>> {
        self.by_number.get(number as usize)?.as_ref()
    }

    fn insert_slot(
        &mut self,
        handle: SlotHandle,
        contents: SlotContents,
        free: &Arc<FreeList>,
    ) -> Arc<Slot> {
        let number = handle.number();
        self.last_generation = self.last_generation.wrapping_add(1);
        let generation = self.last_generation;
        let slot = Arc::new(Slot::new(handle, Arc::clone(free), contents, generation));
        self.by_name.insert(contents.name, number);
        let at = number as usize;
        if at >= self.by_number.len() {
            self.by_number.resize_with(at + 1, Option::default);
        }
        self.by_number[at] = Some(Arc::clone(&slot));
        let entry = QueueEntry {
            slot: number,
            generation,
        };
        self.eviction.insert(entry, contents.name.short_digest());
        // Chunks that were dropped rather than evicted leave stale entries in the eviction queues, so purge them once
        // the queues have more than two entries per slot.
        if self.eviction.len() > 2 * self.by_number.len() {
            let is_current = |entry| eviction_candidate(&self.by_number, entry).is_some();
            self.eviction.remove_stale(is_current);
        }
        slot
    }

    /// Restores a slot from its index entry. If another slot already holds the same chunk, returns `handle` so that it
    /// can be freed.
    fn restore_indexed_slot(
        &mut self,
        handle: SlotHandle,
        entry: IndexEntry,
        free: &Arc<FreeList>,
    ) -> Option<SlotHandle> {
        let IndexEntry { contents, priority } = entry;
        let number = handle.number();
        let Some(at) = self.by_number.get_mut(number as usize) else {
            return Some(handle);
        };
        match self.by_name.entry(contents.name) {
            Entry::Occupied(_) => return Some(handle),
            Entry::Vacant(vacant) => vacant.insert(number),
        };
        let slot = Slot::new(handle, Arc::clone(free), contents, RESTORED_GENERATION);
        slot.eviction_counter().set(priority);
        *at = Some(Arc::new(slot));
        self.eviction.restore_to_main_queue(QueueEntry {
            slot: number,
            generation: RESTORED_GENERATION,
        });
        None
    }

    /// Returns the number of `slot`, if that is still the current slot of its chunk.
    fn current_slot_number(&self, slot: &Arc<Slot>) -> Option<u32> {
        let number = *self.by_name.get(&slot.contents().name)?;
        self.slot_at(number).filter(|at| Arc::ptr_eq(at, slot))?;
        Some(number)
    }

    /// Removes a slot from the table. It becomes free when its last owner drops it.
    fn remove_slot(&mut self, number: u32) -> Option<Arc<Slot>> {
        let slot = self.by_number.get_mut(number as usize)?.take()?;
        self.by_name.remove(&slot.contents().name);
        Some(slot)
    }
}
