//! The disk tier (the pool): verified chunks in memory-mapped slots, under a hard size limit.
//!
//! The limit holds because the pool never creates more slots than it allows. `slot_table` tracks which slot holds which
//! chunk, and `slot` decides when a slot's bytes can be served without verifying them again. The memory tier (`memory`)
//! is built from the same parts.

mod checksum;
mod file_system;
mod index;
mod layout;
mod local_file;
mod map;
mod mappings;
mod memory;
mod pending_space;
mod release;
mod shrink;
mod slot;
mod slot_table;
#[cfg(test)]
mod tests;
mod unnamed;

use std::{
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
    index::{Index, SlotContents},
    layout::{Layout, SEGMENT_SLOTS},
    map::{SlotHandle, open_segment},
    pending_space::PendingSpace,
    shrink::Surplus,
    slot_table::SlotTable,
};
pub use self::{
    layout::{SEGMENT_SIZE, check_pool},
    local_file::LocalFile,
    mappings::Mappings,
    slot_table::Reach,
};
pub(crate) use self::{
    memory::Memory,
    slot::{Slot, VerifyIntervals},
    unnamed::UnnamedSlot,
};
use crate::{
    chunk::ChunkName,
    errors::{Error, is_transient_io_error},
    eviction::Victims,
    sync::Mutex,
};

/// Backoff before the pool tries to grow again after it failed to allocate a segment.
const GROWTH_BACKOFF: Duration = Duration::from_secs(60);

/// Maximum number of slots that one fill skips because the kernel is still sending from them. After that, the fill gets
/// no slot.
const MAX_BUSY_SLOTS_SKIPPED: usize = 8;

/// The disk tier of one cache.
pub(crate) struct Pool {
    /// The pool's files, or `None` if it runs without a disk and has no slots.
    disk: Option<Disk>,
    /// The mappings of the pool's segments.
    mappings: Mappings,
    pub(crate) slot_table: SlotTable,
    growth: Mutex<Growth>,
    /// Locked during a release, so that concurrent writers do not each release space for the same shortage.
    pending_space: Mutex<PendingSpace>,
    /// The segments and chunks that still lie beyond the size limit after the limit was lowered.
    surplus: Mutex<Surplus>,
    stops_shrinking: AtomicBool,
    refused_growth: AtomicU64,
    failed_writes: AtomicU64,
    busy_slots: AtomicU64,
}

/// The pool's settings. See [`crate::Config`] for their meaning.
pub(crate) struct Settings {
    pub(crate) dir: PathBuf,
    pub(crate) size: u64,
    pub(crate) keep_free: u64,
    pub(crate) sendfile: bool,
    pub(crate) intervals: VerifyIntervals,
}

/// The pool's directory and index.
struct Disk {
    layout: Layout,
    index: Index,
}

struct Growth {
    next_segment: u32,
    failed_at: Option<Instant>,
    /// The slots whose disk space was given back.
    released: Vec<SlotHandle>,
}

impl Pool {
    /// Opens or creates the pool. Reads the index but no chunks.
    pub(crate) fn open(settings: Settings) -> Result<Self, Error> {
        let Settings {
            dir,
            size,
            keep_free,
            sendfile,
            intervals,
        } = settings;
        let layout = Layout::open(dir, size, keep_free, sendfile)?;
        let slots = layout.max_slots();
        let unreadable = |error| Error::from_disk_error("segments", &error);
        let excess = layout.excess_segments().map_err(unreadable)?;
        let all_slots = slots.max(excess.end.saturating_mul(SEGMENT_SLOTS));

        // Open the index and the segments in parallel, since both are slow for a large pool.
        let (index, segments) = thread::scope(|scope| {
            let segments = scope.spawn(|| {
                open_segments(&layout, |number, new, slots| {
                    open_numbered_segment(&layout, number, new, slots)
                })
            });
            let index = Index::open(&layout.index_path(), all_slots);
            (index, segments.join())
        });
        let (index, entries) = index?;
        let segments = segments.unwrap_or_else(|panic| resume_unwind(panic));
        let segments = segments.map_err(unreadable)?;

        let next_segment = u32::try_from(segments.len()).unwrap_or(u32::MAX);
        let mut all = Vec::new();
        for segment in segments {
            all.extend(segment.handles.into_iter().map(|handle| {
                let entry = entries.get(handle.number() as usize).copied().flatten();
                (handle, if segment.was_recreated { None } else { entry })
            }));
        }
        let slot_table = SlotTable::new(slots, intervals, all);

        // List the oversized segments again, because `open_segments` may have removed files that followed a missing
        // one.
        let excess = layout.excess_segments().map_err(unreadable)?;
        let surplus = Surplus::new(excess, slots, &entries);

        let pool = Self::from_parts(Some(Disk { layout, index }), slot_table, next_segment);
        *pool.surplus.lock() = surplus;
        Ok(pool)
    }

    /// Creates a pool without slots, for use when the disk is unusable.
    pub(crate) fn without_disk(intervals: VerifyIntervals) -> Self {
        Self::from_parts(None, SlotTable::new(0, intervals, Vec::new()), 0)
    }

    fn from_parts(disk: Option<Disk>, slot_table: SlotTable, next_segment: u32) -> Self {
        let mappings = disk
            .as_ref()
            .map(|disk| &disk.layout.segment_context().mappings);
        Self {
            mappings: mappings.cloned().unwrap_or_default(),
            disk,
            slot_table,
            growth: Mutex::new(Growth {
                next_segment,
                failed_at: None,
                released: Vec::new(),
            }),
            pending_space: Mutex::default(),
            surplus: Mutex::default(),
            stops_shrinking: AtomicBool::new(false),
            refused_growth: AtomicU64::new(0),
            failed_writes: AtomicU64::new(0),
            busy_slots: AtomicU64::new(0),
        }
    }

    /// Returns the mappings of the pool's segments.
    pub(crate) fn mappings(&self) -> &Mappings {
        &self.mappings
    }

    /// Returns true if `sendfile` may be used on the segment files.
    pub(crate) fn supports_sendfile(&self) -> bool {
        let disk = self.disk.as_ref();
        disk.is_some_and(|disk| disk.layout.segment_context().sendfile)
    }

    /// Stores a verified chunk in a slot. Returns `Ok(None)` if every slot is pinned or still being sent from. Blocks.
    pub(crate) fn store(&self, name: ChunkName, pieces: &[Bytes]) -> io::Result<Option<Arc<Slot>>> {
        let contents = SlotContents::from_pieces(name, pieces);
        let sum = checksum::compute_checksum(pieces);
        self.fill_free_slot(contents, sum, |handle| handle.write(pieces).map(|()| true))
    }

    /// Copies a chunk from the memory tier into a slot, bypassing the page cache if the disk supports that. In that
    /// case the copy is only on disk, and is verified again when it is read back.
    pub(crate) fn copy_from_memory_tier(&self, slot: &Slot) -> io::Result<Option<Arc<Slot>>> {
        self.fill_free_slot(slot.contents(), slot.checksum(), |handle| {
            slot.copy_to(handle)
        })
    }

    /// Takes a free slot and fills it by calling `write`, which returns whether the bytes are resident in memory
    /// afterwards.
    fn fill_free_slot(
        &self,
        contents: SlotContents,
        sum: u64,
        write: impl FnOnce(&mut SlotHandle) -> io::Result<bool>,
    ) -> io::Result<Option<Arc<Slot>>> {
        let Some((handle, in_memory)) = self.allocate_and_write_slot(Victims::Any, write)? else {
            return Ok(None);
        };
        let number = handle.number();
        let resident_at = in_memory.then(|| self.slot_table.now());
        let slot = self.slot_table.insert(handle, contents, sum, resident_at);
        self.mark_index_entry_dirty(number);
        Ok(Some(slot))
    }

    /// Takes a slot, evicting one of `victims` if necessary, and calls `write` on it. Returns the slot and the result
    /// of `write`, or `Ok(None)` if there is no slot.
    fn allocate_and_write_slot<T>(
        &self,
        victims: Victims,
        write: impl FnOnce(&mut SlotHandle) -> io::Result<T>,
    ) -> io::Result<Option<(SlotHandle, T)>> {
        let failed = |_: &io::Error| {
            self.failed_writes.fetch_add(1, Ordering::Relaxed);
        };
        let Some(mut handle) = self.take_writable_slot(victims).inspect_err(failed)? else {
            return Ok(None);
        };
        match write(&mut handle).inspect_err(failed) {
            Ok(result) => Ok(Some((handle, result))),
            Err(error) => {
                self.slot_table.return_unused(handle);
                Err(error)
            }
        }
    }

    /// Marks a slot as changed in the index.
    fn mark_index_entry_dirty(&self, number: u32) {
        if let Some(disk) = &self.disk {
            disk.index.mark_dirty(number);
        }
    }

    /// Reads a whole slot, verifies it against its digest and returns its bytes if they are intact. Drops a corrupt
    /// chunk. Blocks.
    pub(crate) fn verify(&self, slot: &Arc<Slot>) -> Option<Bytes> {
        let bytes = self.slot_table.verify(slot);
        if bytes.is_none() {
            self.remove(slot);
        }
        bytes
    }

    /// Verifies a slot for an audit and returns whether it is intact, or `None` if `reach` excludes it. Drops a corrupt
    /// chunk. Blocks.
    pub(crate) fn audit(&self, slot: &Arc<Slot>, reach: Reach) -> Option<bool> {
        self.slot_table.audit(slot, reach).inspect(|good| {
            if !good {
                self.remove(slot)
            }
        })
    }

    /// Drops the chunk in `slot`, if that is still the chunk's current slot.
    pub(crate) fn remove(&self, slot: &Arc<Slot>) {
        if let Some(number) = self.slot_table.remove(slot) {
            self.mark_index_entry_dirty(number);
        }
    }

    /// Drops a chunk and returns its length, if it was cached. Current readers can continue to read it.
    pub(crate) fn forget(&self, name: ChunkName) -> Option<u32> {
        let (number, len) = self.slot_table.forget(name)?;
        self.mark_index_entry_dirty(number);
        Some(len)
    }

    /// Returns what the index should record for a slot.
    fn slot_contents(&self, number: u32) -> Option<SlotContents> {
        // An index row covers several slots and is rewritten as a whole. Include the chunks beyond the size limit that
        // are still waiting to be moved, or the rewrite would erase them from the index.
        let excess = || self.surplus.lock().slot_contents(number);
        self.slot_table.slot_contents(number).or_else(excess)
    }

    /// Writes the index durably. Blocks.
    pub(crate) fn checkpoint(&self) -> Result<(), Error> {
        let Some(disk) = &self.disk else {
            return Ok(());
        };
        disk.index.write(|number| self.slot_contents(number))
    }

    /// Runs the index writer until [`Pool::stop_indexing`] is called. Blocks, so it needs a background thread.
    pub(crate) fn run_index_writer(&self) {
        if let Some(disk) = &self.disk {
            let contents = |number| self.slot_contents(number);
            disk.index
                .run_writer_loop(contents, || self.slot_table.eviction_priorities());
        }
    }

    pub(crate) fn stop_indexing(&self) {
        if let Some(disk) = &self.disk {
            disk.index.stop();
        }
    }

    /// Returns the number of occupied slots and the total number of slots.
    pub(crate) fn usage(&self) -> (u64, u64) {
        let slots = self.disk.as_ref().map_or(0, |disk| disk.layout.max_slots());
        (self.slot_table.occupied_slot_count(), slots.into())
    }

    /// Returns how often a slot was skipped because the kernel was still sending from it.
    pub(crate) fn busy_slot_skips(&self) -> u64 {
        self.busy_slots.load(Ordering::Relaxed)
    }

    /// Returns the number of failed writes of chunks and of the index.
    pub(crate) fn failed_writes(&self) -> u64 {
        let disk = self.disk.as_ref();
        let index = disk.map_or(0, |disk| disk.index.failed_writes());
        self.failed_writes.load(Ordering::Relaxed) + index
    }

    /// Returns how often the pool failed to grow.
    pub(crate) fn growth_failure_count(&self) -> u64 {
        self.refused_growth.load(Ordering::Relaxed)
    }

    /// Returns true if a mismatch in this slot could be a stale index entry rather than corruption. That is the case if
    /// the previous process did not shut down cleanly and the slot has not been verified since.
    pub(crate) fn index_entry_may_be_stale(&self, slot: &Slot) -> bool {
        let disk = self.disk.as_ref();
        let was_clean = disk.is_some_and(|disk| disk.index.was_shut_down_cleanly());
        !was_clean && !slot.has_checksum()
    }

    /// Returns true if the chunk was recently evicted from the disk tier, or was recently fetched but not written
    /// there.
    pub(crate) fn was_evicted(&self, name: ChunkName) -> bool {
        self.slot_table.is_ghost(name)
    }

    /// Returns a slot's segment number and its index in that segment, for log messages.
    pub(crate) fn locate_slot(slot: &Slot) -> (u32, u32) {
        let number = slot.number();
        (number / SEGMENT_SLOTS, number % SEGMENT_SLOTS)
    }

    /// Takes a slot that can be overwritten, skipping slots that the kernel is still sending from.
    fn take_writable_slot(&self, victims: Victims) -> io::Result<Option<SlotHandle>> {
        let mut busy = Vec::new();
        let found = loop {
            let Some(handle) = self.allocate_slot(victims) else {
                break Ok(None);
            };
            match handle.drop_pages_before_overwrite() {
                Ok(true) => break Ok(Some(handle)),
                Ok(false) => busy.push(handle),
                Err(error) => {
                    busy.push(handle);
                    break Err(error);
                }
            }
            self.busy_slots.fetch_add(1, Ordering::Relaxed);
            if busy.len() == MAX_BUSY_SLOTS_SKIPPED {
                break Ok(None);
            }
        };
        busy.into_iter()
            .for_each(|handle| self.slot_table.return_unused(handle));
        found
    }

    /// Returns whether a slot is free, after growing the pool if necessary. Blocks.
    pub(crate) fn has_room(&self) -> bool {
        self.slot_table.has_free() || self.grow()
    }

    /// Takes a free slot. If there is none, grows the pool or, failing that, evicts one of `victims`.
    fn allocate_slot(&self, victims: Victims) -> Option<SlotHandle> {
        self.slot_table
            .take_free(|| self.grow() || self.evict(victims))
    }

    /// Adds a segment. Returns `false` if the size limit is reached, the disk has no space to spare, or a recent
    /// failure is still in backoff.
    fn grow(&self) -> bool {
        let Some(disk @ Disk { layout, .. }) = &self.disk else {
            return false;
        };
        let mut growth = self.growth.lock();
        if self.slot_table.has_free() {
            // Another thread made room while we waited for the lock.
            return true;
        }

        if !growth.released.is_empty() {
            return self.reuse_released_slots(disk, &mut growth.released);
        }

        let segment = growth.next_segment;
        let in_backoff = growth
            .failed_at
            .is_some_and(|at| at.elapsed() < GROWTH_BACKOFF);
        if in_backoff || layout.segment_slots(segment) == 0 {
            return false;
        }

        let make = || {
            let found = layout.segment_file_size(segment)?;
            let slots = layout.slots_that_fit(segment, found)?;
            if slots == 0 {
                let free = "the remaining disk space is reserved";
                return Err(io::Error::new(io::ErrorKind::StorageFull, free));
            }
            open_numbered_segment(layout, segment, found.is_none(), slots)
        };

        match make() {
            Ok(handles) => {
                growth.next_segment += 1;
                self.slot_table.add_free(handles);
                true
            }
            Err(error) => {
                tracing::warn!(%error, segment, "the disk cache cannot grow; continuing at its current size");
                growth.failed_at = Some(Instant::now());
                self.refused_growth.fetch_add(1, Ordering::Relaxed);
                false
            }
        }
    }

    /// Evicts the least valuable chunk. Returns `false` if none of `victims` can go.
    fn evict(&self, victims: Victims) -> bool {
        let number = self.slot_table.evict(victims);
        number
            .inspect(|number| self.mark_index_entry_dirty(*number))
            .is_some()
    }
}

/// A segment that existed when the pool was opened.
struct OpenedSegment {
    handles: Vec<SlotHandle>,
    /// The file could not be opened and was recreated, so its index entries are invalid.
    was_recreated: bool,
}

/// Opens the existing segment files in order, and stops at the first that is missing or has no room for a slot. Removes
/// the later files, except those beyond the size limit. Returns a transient error instead of discarding the segment.
/// `open` is [`open_numbered_segment`] applied to `layout`.
fn open_segments(
    layout: &Layout,
    open: impl Fn(u32, bool, u32) -> io::Result<Vec<SlotHandle>>,
) -> io::Result<Vec<OpenedSegment>> {
    let mut segments = Vec::new();
    let mut number = 0;
    while layout.segment_slots(number) > 0
        && let Some(found) = layout.segment_file_size(number)?
    {
        let slots = layout.slots_that_fit(number, Some(found))?;
        if slots == 0 {
            break;
        }

        let mut was_recreated = false;
        let opened = open(number, false, slots).or_else(|error| {
            if is_transient_io_error(&error) {
                return Err(error);
            }
            tracing::warn!(
                segment = number,
                %error,
                "cannot open a cache segment; quarantining it and discarding its chunks"
            );
            was_recreated = true;
            layout.quarantine_segment(number)?;
            open(number, true, slots).inspect_err(|_| layout.undo_quarantine(number))
        });

        let handles = opened?;
        segments.push(OpenedSegment {
            handles,
            was_recreated,
        });
        number += 1;
    }

    let rest = match layout.segment_slots(number) {
        0 => layout.excess_segments()?.end.max(number),
        _ => number,
    };
    layout.remove_segments_from(rest)?;
    Ok(segments)
}

fn open_numbered_segment(
    layout: &Layout,
    number: u32,
    new: bool,
    slots: u32,
) -> io::Result<Vec<SlotHandle>> {
    let first = number.saturating_mul(SEGMENT_SLOTS);
    let path = layout.segment_path(number);
    open_segment(&path, new, first, slots, layout.segment_context())
}
