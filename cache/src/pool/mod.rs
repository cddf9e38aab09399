//! The disk tier: verified chunks in mapped slots, under a hard bound: more places than the bound allows are
//! never made. Which chunk is where is `shelf`'s to know, when the bytes of a slot are good enough to serve is
//! told in `slot`. The memory tier (`memory`) is made of the same.

mod index;
mod layout;
mod map;
mod mappings;
mod memory;
mod shelf;
mod shrink;
mod slot;
mod sum;
#[cfg(test)]
mod tests;

use std::{
    collections::HashSet,
    io,
    panic::resume_unwind,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;

use self::{
    index::{Held, Index},
    layout::Layout,
    map::{Place, open_segment},
    shelf::Shelf,
    shrink::Surplus,
};
pub use self::{
    layout::{POOL_FORMAT, SEGMENT_SIZE, check_pool},
    mappings::Mappings,
};
pub(crate) use self::{
    memory::Memory,
    slot::{Checks, Slot},
};
use crate::{
    Reach,
    chunk::ChunkName,
    errors::{Error, passes},
    sync::Mutex,
};

/// After the disk refused to make room for another segment, how long it is not asked again.
const GROW_AGAIN: Duration = Duration::from_secs(60);

/// Slots that the kernel still sends from are passed over for one fill at most; then there is none.
const MOST_BUSY: usize = 8;

/// The pool of one cache.
pub(crate) struct Pool {
    /// `None`: there are no slots.
    disk: Option<Disk>,
    /// Those of its segments.
    mappings: Mappings,
    shelf: Shelf,
    growth: Mutex<Growth>,
    /// What is above the bound since it was made smaller.
    surplus: Mutex<Surplus>,
    stops_shrinking: AtomicBool,
    refused_growth: AtomicU64,
    failed_writes: AtomicU64,
    busy_slots: AtomicU64,
}

/// Settings, as in [`crate::Config`].
pub(crate) struct Settings {
    pub(crate) dir: PathBuf,
    pub(crate) size: u64,
    pub(crate) keep_free: u64,
    pub(crate) sendfile: bool,
    pub(crate) checks: Checks,
}

/// Where a pool lies.
struct Disk {
    layout: Layout,
    index: Index,
}

struct Growth {
    next_segment: u32,
    refused: Option<Instant>,
}

impl Pool {
    /// Opens or makes the pool: the index is read, no chunk is.
    pub(crate) fn open(settings: Settings) -> Result<Self, Error> {
        let Settings {
            dir,
            size,
            keep_free,
            sendfile,
            checks,
        } = settings;
        let layout = Layout::open(dir, size, keep_free, sendfile)?;
        let slots = layout.slots();
        let unreadable = |error| Error::disk("segments", &error);
        let above = layout.too_large().map_err(unreadable)?;
        let all_slots = slots.max(above.end.saturating_mul(layout::SEGMENT_SLOTS));
        // Side by side, since both take a while for a large pool.
        let (index, segments) = thread::scope(|scope| {
            let segments = scope.spawn(|| {
                open_segments(&layout, |number, new, slots| {
                    open_segment_of(&layout, number, new, slots)
                })
            });
            (Index::open(&layout.index(), all_slots), segments.join())
        });
        let (index, said) = index?;
        let segments = segments.unwrap_or_else(|panic| resume_unwind(panic));
        let segments = segments.map_err(unreadable)?;
        let next_segment = u32::try_from(segments.len()).unwrap_or(u32::MAX);
        let mut all = Vec::new();
        for Segment { places, lost } in segments {
            let said = |place: Place| {
                let said = said.get(place.number() as usize).copied().flatten();
                (place, said.filter(|_| !lost))
            };
            all.extend(places.into_iter().map(said));
        }
        let shelf = Shelf::new(slots, checks, all);
        // But for those that were removed, for they lay behind a gap.
        let above = layout.too_large().map_err(unreadable)?;
        let surplus = Surplus::of(above, slots, &said);
        let pool = Self::with(Some(Disk { layout, index }), shelf, next_segment);
        *pool.surplus.lock() = surplus;
        Ok(pool)
    }

    /// One that takes nothing, for want of a disk.
    pub(crate) fn without_disk(checks: Checks) -> Self {
        Self::with(None, Shelf::new(0, checks, Vec::new()), 0)
    }

    fn with(disk: Option<Disk>, shelf: Shelf, next_segment: u32) -> Self {
        let mappings = disk.as_ref().map(|disk| &disk.layout.shared().mappings);
        Self {
            mappings: mappings.cloned().unwrap_or_default(),
            disk,
            shelf,
            growth: Mutex::new(Growth {
                next_segment,
                refused: None,
            }),
            surplus: Mutex::default(),
            stops_shrinking: AtomicBool::new(false),
            refused_growth: AtomicU64::new(0),
            failed_writes: AtomicU64::new(0),
            busy_slots: AtomicU64::new(0),
        }
    }

    /// Those of its segments.
    pub(crate) fn mappings(&self) -> &Mappings {
        &self.mappings
    }

    /// Whether the kernel may send from them.
    pub(crate) fn can_be_sent_from(&self) -> bool {
        let disk = self.disk.as_ref();
        disk.is_some_and(|disk| disk.layout.shared().sendfile)
    }

    /// The slot that holds, or is said to hold, the chunk; counts as a read.
    pub(crate) fn find(&self, name: ChunkName) -> Option<Arc<Slot>> {
        self.shelf.find(name)
    }

    /// Puts a verified chunk into a slot. Blocks. `Ok(None)`: every slot is pinned, or
    /// still being sent from.
    pub(crate) fn store(&self, name: ChunkName, pieces: &[Bytes]) -> io::Result<Option<Arc<Slot>>> {
        self.fill(Held::of(name, pieces), sum::of(pieces), |place| {
            place.write(pieces)?;
            Ok(true)
        })
    }

    /// The same with a chunk of the memory tier, past the page cache where the disk can: then its bytes lie
    /// on the disk alone, and are verified again when they come from there.
    pub(crate) fn store_copy(&self, slot: &Slot) -> io::Result<Option<Arc<Slot>>> {
        self.fill(slot.held(), slot.sum(), |place| slot.copy_to(place))
    }

    /// `write` says whether the bytes are in memory after it.
    fn fill(
        &self,
        held: Held,
        sum: u64,
        write: impl FnOnce(&mut Place) -> io::Result<bool>,
    ) -> io::Result<Option<Arc<Slot>>> {
        let failed = |_: &io::Error| {
            self.failed_writes.fetch_add(1, Ordering::Relaxed);
        };
        let Some(mut place) = self.take_free_place().inspect_err(failed)? else {
            return Ok(None);
        };
        let in_memory = match write(&mut place).inspect_err(failed) {
            Ok(in_memory) => in_memory,
            Err(error) => {
                self.shelf.put_off(place);
                return Err(error);
            }
        };
        let number = place.number();
        let slot = self.shelf.insert(place, held, sum, in_memory);
        self.touch(number);
        Ok(Some(slot))
    }

    /// Has the index note that a slot changed.
    fn touch(&self, number: u32) {
        if let Some(disk) = &self.disk {
            disk.index.touch(number);
        }
    }

    /// The chunk as a slice of the mapping that pins the slot. `None`: it must be verified first.
    pub(crate) fn bytes(&self, slot: &Arc<Slot>) -> Option<Bytes> {
        self.shelf.bytes(slot)
    }

    /// Reads a slot whole and compares it with its name: its bytes if they are good. What is not is
    /// forgotten. Blocks.
    pub(crate) fn verify(&self, slot: &Arc<Slot>) -> Option<Bytes> {
        let bytes = self.shelf.verify(slot);
        if bytes.is_none() {
            self.remove(slot);
        }
        bytes
    }

    /// The slot with this number, if it holds a chunk; no read.
    pub(crate) fn slot(&self, number: u32) -> Option<Arc<Slot>> {
        self.shelf.slot(number)
    }

    /// Numbers of slots in use, or that were.
    pub(crate) fn numbers(&self) -> u32 {
        self.shelf.numbers()
    }

    /// Compares with its name a slot that is within reach: whether it is good. What is not is
    /// forgotten. Blocks.
    pub(crate) fn audit(&self, slot: &Arc<Slot>, reach: Reach) -> Option<bool> {
        self.shelf.audit(slot, reach).inspect(|good| {
            if !good {
                self.remove(slot)
            }
        })
    }

    /// Forgets what a slot holds, if it still is the one that holds it.
    pub(crate) fn remove(&self, slot: &Arc<Slot>) {
        if let Some(number) = self.shelf.remove(slot) {
            self.touch(number);
        }
    }

    /// Forgets a chunk: its bytes in the pool, if it was held. Who reads it reads on.
    pub(crate) fn forget(&self, name: ChunkName) -> Option<u32> {
        let (number, len) = self.shelf.forget(name)?;
        self.touch(number);
        Some(len)
    }

    /// Those of the chunks that are not held, repeated ones as often as they stand there. Nothing here or
    /// in [`Pool::names`] counts for who leaves next.
    pub(crate) fn missing(&self, names: &[ChunkName]) -> Vec<ChunkName> {
        self.shelf.missing(names)
    }

    /// The names of all chunks that are held.
    pub(crate) fn names(&self) -> Vec<ChunkName> {
        self.shelf.names()
    }

    /// Has these chunks stay, and no others; see [`Shelf::keep`].
    pub(crate) fn keep(&self, kept: HashSet<u64>) {
        self.shelf.keep(kept);
    }

    /// What the index is to say of a slot.
    fn held(&self, number: u32) -> Option<Held> {
        // One above the bound may share its row with some below.
        let above = || self.surplus.lock().held(number);
        self.shelf.held(number).or_else(above)
    }

    /// Writes the index durably. Blocks.
    pub(crate) fn checkpoint(&self) -> Result<(), Error> {
        let Some(disk) = &self.disk else {
            return Ok(());
        };
        disk.index.write(|number| self.held(number))
    }

    /// Writes the index in the background until [`Pool::stop_indexing`]. Blocks.
    pub(crate) fn keep_index(&self) {
        if let Some(disk) = &self.disk {
            let held = |number| self.held(number);
            disk.index.run(held, || self.shelf.worths());
        }
    }

    pub(crate) fn stop_indexing(&self) {
        if let Some(disk) = &self.disk {
            disk.index.stop();
        }
    }

    /// Slots that hold a chunk, and slots in all.
    pub(crate) fn usage(&self) -> (u64, u64) {
        let slots = self.disk.as_ref().map_or(0, |disk| disk.layout.slots());
        (self.shelf.used(), slots.into())
    }

    /// Slots that are set aside because their bytes did not stay what they were.
    pub(crate) fn aside(&self) -> u64 {
        self.shelf.aside()
    }

    /// Slots reused so far.
    pub(crate) fn evictions(&self) -> u64 {
        self.shelf.evictions()
    }

    /// Slots passed over so far because the kernel still sent from them.
    pub(crate) fn busy_slots(&self) -> u64 {
        self.busy_slots.load(Ordering::Relaxed)
    }

    /// Writes that the disk refused so far: of chunks, and of the index.
    pub(crate) fn failed_writes(&self) -> u64 {
        let index = self
            .disk
            .as_ref()
            .map_or(0, |disk| disk.index.failed_writes());
        self.failed_writes.load(Ordering::Relaxed) + index
    }

    /// How often the pool could not grow so far.
    pub(crate) fn refused_growth(&self) -> u64 {
        self.refused_growth.load(Ordering::Relaxed)
    }

    /// Whether that a slot does not hold its chunk may be no damage: the last process was stopped
    /// before it could write down the slot's last change, and the slot was not verified since.
    pub(crate) fn may_be_stale(&self, slot: &Slot) -> bool {
        let was_clean = self
            .disk
            .as_ref()
            .is_some_and(|disk| disk.index.was_clean());
        !was_clean && !slot.is_proved()
    }

    /// Whether a chunk that is not held was not seen lately either; from now on it was.
    pub(crate) fn is_first_sight(&self, name: ChunkName) -> bool {
        self.shelf.is_first_sight(name)
    }

    /// Whether the chunk left the pool lately, or was seen and not taken in.
    pub(crate) fn was_evicted(&self, name: ChunkName) -> bool {
        self.shelf.remembers(name)
    }

    /// The segment of a slot, and which one of it, for messages.
    pub(crate) fn place_of(slot: &Slot) -> (u32, u32) {
        let number = slot.number();
        (
            number / layout::SEGMENT_SLOTS,
            number % layout::SEGMENT_SLOTS,
        )
    }

    /// A place that the kernel does not send from any more.
    fn take_free_place(&self) -> io::Result<Option<Place>> {
        let mut busy = Vec::new();
        let found = loop {
            let Some(place) = self.take_place() else {
                break Ok(None);
            };
            match place.let_go() {
                Ok(true) => break Ok(Some(place)),
                Ok(false) => busy.push(place),
                Err(error) => {
                    busy.push(place);
                    break Err(error);
                }
            }
            self.busy_slots.fetch_add(1, Ordering::Relaxed);
            if busy.len() == MOST_BUSY {
                break Ok(None);
            }
        };
        busy.into_iter().for_each(|place| self.shelf.put_off(place));
        found
    }

    /// A place to write to: a free one, a new one, or that of a chunk that has to leave.
    fn take_place(&self) -> Option<Place> {
        self.shelf.take(|| self.grow() || self.evict())
    }

    /// Makes another segment. `false`: the bound is reached, or the disk has no room that need not
    /// stay free.
    fn grow(&self) -> bool {
        let Some(Disk { layout, .. }) = &self.disk else {
            return false;
        };
        let mut growth = self.growth.lock();
        if self.shelf.has_free() {
            // Another did while we waited.
            return true;
        }
        let segment = growth.next_segment;
        let asked = growth.refused.is_some_and(|at| at.elapsed() < GROW_AGAIN);
        if asked || layout.slots_of(segment) == 0 {
            return false;
        }
        let make = || {
            let found = layout.bytes_of(segment)?;
            let slots = layout.slots_that_fit(segment, found)?;
            if slots == 0 {
                let free = "no room but what has to stay free";
                return Err(io::Error::new(io::ErrorKind::StorageFull, free));
            }
            open_segment_of(layout, segment, found.is_none(), slots)
        };
        match make() {
            Ok(places) => {
                growth.next_segment += 1;
                self.shelf.add_free(places);
                true
            }
            Err(error) => {
                tracing::warn!(%error, segment, "the cache cannot grow; it makes do with what it has");
                growth.refused = Some(Instant::now());
                self.refused_growth.fetch_add(1, Ordering::Relaxed);
                false
            }
        }
    }

    /// Makes the chunk that is worth least leave. `false`: all are pinned.
    fn evict(&self) -> bool {
        let number = self.shelf.evict();
        number.inspect(|number| self.touch(*number)).is_some()
    }
}

/// A segment that was there.
struct Segment {
    places: Vec<Place>,
    /// It could not be opened and was made anew: nothing that the index says of it is true.
    lost: bool,
}

/// Opens the segments that are there, up to the first that is missing or has no room, and removes
/// the others but for those above the bound. An error that will pass costs no segment: it is returned. `open` is
/// [`open_segment_of`] the layout.
fn open_segments(
    layout: &Layout,
    open: impl Fn(u32, bool, u32) -> io::Result<Vec<Place>>,
) -> io::Result<Vec<Segment>> {
    let mut segments = Vec::new();
    let mut number = 0;
    while layout.slots_of(number) > 0
        && let Some(found) = layout.bytes_of(number)?
    {
        let slots = layout.slots_that_fit(number, Some(found))?;
        if slots == 0 {
            break;
        }
        let mut lost = false;
        let opened = open(number, false, slots).or_else(|error| {
            if passes(&error) {
                return Err(error);
            }
            tracing::warn!(
                segment = number,
                %error,
                "a segment of the cache cannot be opened; it is set aside, and what it held is lost"
            );
            lost = true;
            layout.set_aside(number)?;
            open(number, true, slots).inspect_err(|_| layout.put_back(number))
        });
        let places = opened?;
        segments.push(Segment { places, lost });
        number += 1;
    }
    let rest = match layout.slots_of(number) {
        0 => layout.too_large()?.end.max(number),
        _ => number,
    };
    layout.remove_segments_from(rest)?;
    Ok(segments)
}

fn open_segment_of(layout: &Layout, number: u32, new: bool, slots: u32) -> io::Result<Vec<Place>> {
    let first = number.saturating_mul(layout::SEGMENT_SLOTS);
    let path = layout.segment(number);
    open_segment(&path, new, first, slots, layout.shared())
}
