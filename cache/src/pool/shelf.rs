//! Slots that hold chunks, whatever their bytes lie in: which is where, and who leaves.
//!
//! A slot is free, or it holds a chunk, or it is being filled, and only its one [`Place`] can write
//! it. The place lies in the free list, or in a [`Slot`] that all readers of the chunk share. The last
//! who lets go of a slot, be it the shelf or a reader, returns the place to the free list.

use std::{
    collections::{HashMap, HashSet, hash_map::Entry},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;

use super::{
    index::{Held, KEPT, Said},
    map::{Place, Residency},
    slot::{Checks, FreeList, Slot},
    sum,
};
use crate::{
    Reach,
    chunk::ChunkName,
    eviction::{Candidate, Eviction, Ticket},
    sync::RwLock,
};

/// The slots of one tier.
pub(super) struct Shelf {
    free: Arc<FreeList>,
    state: RwLock<State>,
    evictions: AtomicU64,
    checks: Checks,
}

struct State {
    by_name: HashMap<ChunkName, u32>,
    /// Up to the last number that was ever used.
    by_number: Vec<Option<Arc<Slot>>>,
    eviction: Eviction,
    /// Stand for names of chunks that do not leave.
    kept: HashSet<u64>,
    stays: u32,
}

/// The stay of what was here before the start. Those that begin later count from one.
const RESTORED: u32 = 0;

impl Shelf {
    /// Of at most so many slots; with these places, and what they are said to hold since before the
    /// start.
    pub(super) fn new(slots: u32, checks: Checks, places: Vec<(Place, Option<Said>)>) -> Self {
        let numbers = places.iter().map(|(place, _)| place.number() as usize + 1);
        let numbers = numbers.max().unwrap_or(0);
        let said = places.iter().filter_map(|(_, said)| said.as_ref());
        let kept = said.clone().filter(|said| said.worth == KEPT);
        let mut state = State {
            by_name: HashMap::with_capacity(said.clone().count()),
            by_number: Vec::new(),
            eviction: Eviction::new(slots),
            kept: kept.map(|said| said.held.name.short()).collect(),
            stays: RESTORED,
        };
        state.by_number.resize_with(numbers, Option::default);
        let free = Arc::new(FreeList::new(slots));
        for (place, said) in places {
            let left = match said {
                Some(said) => state.restore(place, said, &free),
                None => Some(place),
            };
            if let Some(place) = left {
                free.lock().push_front(place);
            }
        }
        Self {
            free,
            state: RwLock::new(state),
            evictions: AtomicU64::new(0),
            checks,
        }
    }

    /// The slot that holds, or is said to hold, the chunk; counts as a read.
    pub(super) fn find(&self, name: ChunkName) -> Option<Arc<Slot>> {
        let slot = {
            let state = self.state.read();
            let number = *state.by_name.get(&name)?;
            Arc::clone(state.at(number)?)
        };
        slot.uses().count();
        Some(slot)
    }

    /// The chunk as a slice that pins the slot. `None`: it must be verified first.
    pub(super) fn bytes(&self, slot: &Arc<Slot>) -> Option<Bytes> {
        slot.is_good(&self.checks).then(|| slot.pin())
    }

    /// Reads a slot whole and compares it with its name: its bytes if they are good. Blocks.
    pub(super) fn verify(&self, slot: &Arc<Slot>) -> Option<Bytes> {
        // Until it is done nobody takes the pages that it brings in for verified ones.
        slot.mark_unverified();
        holds_its_name(slot).then(|| {
            slot.mark_verified(self.checks.now());
            slot.pin()
        })
    }

    /// The slot with this number, if it holds a chunk. No read: it changes nothing about who leaves next.
    pub(super) fn slot(&self, number: u32) -> Option<Arc<Slot>> {
        self.state.read().at(number).cloned()
    }

    /// Numbers of slots, up to the last that was ever used.
    pub(super) fn numbers(&self) -> u32 {
        u32::try_from(self.state.read().by_number.len()).unwrap_or(u32::MAX)
    }

    /// Compares a slot with its name, for no reader: whether it is good. `None`: it is out of reach.
    /// Who reads it meanwhile does not wait, and memory has no more of it than before. Blocks.
    pub(super) fn audit(&self, slot: &Arc<Slot>, reach: Reach) -> Option<bool> {
        let all = match slot.residency() {
            Residency::None if reach == Reach::Memory => return None,
            Residency::None | Residency::Part => false,
            Residency::All => true,
        };
        if !all {
            // As in `verify`.
            slot.mark_unverified();
        }
        let good = holds_its_name(slot);
        if !good {
            slot.mark_unverified();
        } else if all {
            slot.mark_verified(self.checks.now());
        } else if !slot.is_verified() {
            // No reader wanted it meanwhile. Pages that stay all the same do no harm.
            let _ = slot.drop_pages();
        }
        Some(good)
    }

    /// Has a place, which was written, hold a chunk of this sum; `in_memory`: verified bytes lie there, and need
    /// not be read from a disk first. Where another holds it already, that one stays, and is returned.
    pub(super) fn insert(&self, place: Place, held: Held, sum: u64, in_memory: bool) -> Arc<Slot> {
        let slot = {
            let mut state = self.state.write();
            let other = state.by_name.get(&held.name).copied();
            if let Some(slot) = other.and_then(|number| state.at(number)) {
                let slot = Arc::clone(slot);
                drop(state);
                self.free.lock().push_back(place);
                return slot;
            }
            state.insert(place, held, &self.free)
        };
        slot.mark_proved(sum);
        if in_memory {
            slot.mark_verified(self.checks.now());
        }
        slot
    }

    /// Forgets what a slot holds, if it still is the one that holds it: its number.
    pub(super) fn remove(&self, slot: &Arc<Slot>) -> Option<u32> {
        let removed = {
            let mut state = self.state.write();
            let number = state.number_of(slot)?;
            state.remove(number)?
        };
        Some(removed.number())
    }

    /// Whether a slot still is the one that holds its chunk.
    pub(super) fn holds(&self, slot: &Arc<Slot>) -> bool {
        self.state.read().number_of(slot).is_some()
    }

    /// Forgets a chunk: the number of its slot and its bytes, if it was held. Who reads it reads on.
    pub(super) fn forget(&self, name: ChunkName) -> Option<(u32, u32)> {
        let removed = {
            let mut state = self.state.write();
            let number = *state.by_name.get(&name)?;
            state.remove(number)?
        };
        Some((removed.number(), removed.held().len))
    }

    /// Makes the chunk that is worth least leave: the number of its slot. `None`: all are pinned.
    pub(super) fn evict(&self) -> Option<u32> {
        let removed = {
            let mut state = self.state.write();
            let State {
                eviction,
                by_number,
                kept,
                ..
            } = &mut *state;
            let chosen = eviction.choose(|ticket| {
                let candidate = by_ticket(by_number, ticket)?;
                let kept = kept.contains(&candidate.key);
                Some(Candidate { kept, ..candidate })
            });
            state.remove(chosen?.slot)?
        };
        self.evictions.fetch_add(1, Ordering::Relaxed);
        Some(removed.number())
    }

    /// From now on these chunks do not leave to make room, and no others stay for that reason. They are named
    /// by what stands for them ([`ChunkName::short`]).
    pub(super) fn keep(&self, kept: HashSet<u64>) {
        self.state.write().kept = kept;
    }

    /// A place that holds nothing, or that holds nothing any more once `make_room` has had its way. `None`: it
    /// found nothing more to do.
    pub(super) fn take(&self, make_room: impl Fn() -> bool) -> Option<Place> {
        let free = || self.free.take();
        loop {
            let place = free();
            if place.is_some() {
                return place;
            }
            if !make_room() {
                // Perhaps a reader let go while we looked.
                return free();
            }
        }
    }

    /// Whether there is one.
    pub(super) fn has_free(&self) -> bool {
        !self.free.lock().is_empty()
    }

    /// Takes in places, to be used in their order, before the others.
    pub(super) fn add_free(&self, places: Vec<Place>) {
        self.free.lock().extend(places.into_iter().rev());
    }

    /// Gives a place back that could not be used now: others are tried first.
    pub(super) fn put_off(&self, place: Place) {
        self.free.lock().push_front(place);
    }

    /// What the slot with this number holds.
    pub(super) fn held(&self, number: u32) -> Option<Held> {
        let state = self.state.read();
        state.at(number).map(|slot| slot.held())
    }

    /// By slot what its chunk is worth, as in [`Said`].
    pub(super) fn worths(&self) -> Vec<u8> {
        let state = self.state.read();
        let worth = |slot: &Arc<Slot>| match state.kept.contains(&slot.name().short()) {
            true => KEPT,
            false => slot.uses().get(),
        };
        let slots = state.by_number.iter();
        slots.map(|slot| slot.as_ref().map_or(0, worth)).collect()
    }

    /// Those of the chunks that are not held, repeated ones as often as they stand there.
    pub(super) fn missing(&self, names: &[ChunkName]) -> Vec<ChunkName> {
        let state = self.state.read();
        let missing = names
            .iter()
            .filter(|name| !state.by_name.contains_key(name));
        missing.copied().collect()
    }

    /// The names of all chunks that are held.
    pub(super) fn names(&self) -> Vec<ChunkName> {
        self.state.read().by_name.keys().copied().collect()
    }

    /// Whether it was not heard of lately; from now on it counts as one that left.
    pub(super) fn is_first_sight(&self, name: ChunkName) -> bool {
        self.state.write().eviction.is_first_sight(name.short())
    }

    /// Whether the chunk left lately.
    pub(super) fn remembers(&self, name: ChunkName) -> bool {
        self.state.read().eviction.remembers(name.short())
    }

    /// Slots that hold a chunk.
    pub(super) fn used(&self) -> u64 {
        self.state.read().by_name.len() as u64
    }

    /// Slots that are not used because their bytes did not stay what they were.
    pub(super) fn aside(&self) -> u64 {
        self.free.count_aside() as u64
    }

    /// Slots reused so far.
    pub(super) fn evictions(&self) -> u64 {
        self.evictions.load(Ordering::Relaxed)
    }

    #[cfg(test)]
    pub(super) fn tickets(&self) -> usize {
        self.state.read().eviction.len()
    }
}

/// Reads a slot whole and compares it with its name, or with the sum of the bytes that had that name. One that is not
/// what it was is set aside once it is free.
fn holds_its_name(slot: &Slot) -> bool {
    let compare = || {
        let bytes = slot.bytes();
        // The sum first: of bytes that change between the two it is never one that the name was not seen with.
        let sum = sum::of(&[bytes]);
        let good = sum == slot.sum() || ChunkName::of([bytes]) == slot.held().name;
        if good {
            slot.mark_proved(sum);
        }
        good
    };
    // What cannot be read is not what it should be.
    let good = slot.populate().is_ok() && compare();
    if !good {
        slot.mark_wrong();
    }
    good
}

/// The one that a ticket stands for, while its stay lasts.
fn by_ticket(by_number: &[Option<Arc<Slot>>], ticket: Ticket) -> Option<Candidate<'_>> {
    let slot = by_number.get(ticket.slot as usize)?.as_ref()?;
    (slot.stay() == ticket.stay).then(|| Candidate {
        uses: slot.uses(),
        // Nobody can take another handle while we have the lock.
        read: Arc::strong_count(slot) > 1,
        kept: false,
        key: slot.held().name.short(),
    })
}

impl State {
    /// The slot with this number.
    fn at(&self, number: u32) -> Option<&Arc<Slot>> {
        self.by_number.get(number as usize)?.as_ref()
    }

    fn insert(&mut self, place: Place, held: Held, free: &Arc<FreeList>) -> Arc<Slot> {
        let number = place.number();
        self.stays = self.stays.wrapping_add(1);
        let stay = self.stays;
        let slot = Arc::new(Slot::new(place, Arc::clone(free), held, stay));
        self.by_name.insert(held.name, number);
        let at = number as usize;
        if at >= self.by_number.len() {
            self.by_number.resize_with(at + 1, Option::default);
        }
        self.by_number[at] = Some(Arc::clone(&slot));
        let ticket = Ticket { slot: number, stay };
        self.eviction.insert(ticket, held.name.short());
        // Of slots that were forgotten, not evicted, the tickets are still there.
        if self.eviction.len() > 2 * self.by_number.len() {
            let Self {
                eviction,
                by_number,
                ..
            } = self;
            eviction.sweep(|ticket| by_ticket(by_number, ticket).is_some());
        }
        slot
    }

    /// Takes in what the index says. Of two places said to hold one chunk, the second is as good as
    /// free: it is given back.
    fn restore(&mut self, place: Place, said: Said, free: &Arc<FreeList>) -> Option<Place> {
        let Said { held, worth } = said;
        let number = place.number();
        let Some(at) = self.by_number.get_mut(number as usize) else {
            return Some(place);
        };
        match self.by_name.entry(held.name) {
            Entry::Occupied(_) => return Some(place),
            Entry::Vacant(vacant) => vacant.insert(number),
        };
        let slot = Slot::new(place, Arc::clone(free), held, RESTORED);
        slot.uses().set(worth);
        *at = Some(Arc::new(slot));
        self.eviction.restore(Ticket {
            slot: number,
            stay: RESTORED,
        });
        None
    }

    /// The number of a slot, if it still is the one that holds its chunk.
    fn number_of(&self, slot: &Arc<Slot>) -> Option<u32> {
        let number = *self.by_name.get(&slot.held().name)?;
        self.at(number).filter(|at| Arc::ptr_eq(at, slot))?;
        Some(number)
    }

    /// The slot's place is free once the last who has the slot lets go of it.
    fn remove(&mut self, number: u32) -> Option<Arc<Slot>> {
        let slot = self.by_number.get_mut(number as usize)?.take()?;
        self.by_name.remove(&slot.held().name);
        Some(slot)
    }
}
