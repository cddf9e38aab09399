//! Shrinks a pool that exceeds its configured size, keeping the most valuable chunks wherever they are stored.
//!
//! After a start with a lower limit, the slots within the limit are used as they are. A chunk beyond the limit is
//! copied to one of them if there is room, or if it has a higher eviction priority than a chunk there. Copying runs in
//! the background, one chunk at a time, starting with the last segment.
//!
//! A segment's space is released once it has no more chunks to move. Until then the index keeps their old locations, so
//! that the next start resumes after a shutdown or crash. Reading a chunk that has not been moved yet is a miss.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, HashSet},
    io, mem,
    ops::Range,
    sync::atomic::Ordering,
};

use super::{
    Disk, Pool, checksum,
    index::{IndexEntry, SlotContents},
    layout::SEGMENT_SLOTS,
    map::{SlotHandle, open_segment},
};
use crate::chunk::{ChunkName, chunk_index};

/// The part of a pool that exceeds its size limit.
#[derive(Default)]
pub(super) struct Surplus {
    /// The segments to truncate or remove, possibly including the one that contains the limit. Empty once shrinking has
    /// started.
    segments: Range<u32>,
    /// The chunks to keep, by slot number. An entry remains until its segment is truncated or removed.
    retained: BTreeMap<u32, IndexEntry>,
}

impl Surplus {
    /// Chooses which chunks beyond the limit of `slots` to keep, given the oversized segments and all index entries.
    pub(super) fn new(segments: Range<u32>, slots: u32, entries: &[Option<IndexEntry>]) -> Self {
        if segments.is_empty() {
            return Self::default();
        }
        let entries = (0..).zip(entries);
        let entries = entries.filter_map(|(slot, entry)| Some((slot, (*entry)?)));
        // Count each chunk once. One that was moved before a restart has index entries for its old and its new slot.
        let mut seen = HashSet::new();
        let mut all: Vec<_> = entries
            .filter(|(_, entry)| seen.insert(entry.contents.name))
            .collect();
        // The sort is stable, so chunks within the limit win ties.
        all.sort_by_key(|(_, entry)| Reverse(entry.priority));
        all.truncate(slots as usize);
        all.retain(|(slot, _)| *slot >= slots);
        let retained = all.into_iter().collect();
        Self { segments, retained }
    }

    /// Returns the chunk in a slot beyond the limit, if that chunk is to be kept.
    pub(super) fn slot_contents(&self, slot: u32) -> Option<SlotContents> {
        self.retained.get(&slot).map(|entry| entry.contents)
    }
}

impl Pool {
    /// Whether [`Pool::shrink`] has anything to do.
    pub(crate) fn is_too_large(&self) -> bool {
        !self.surplus.lock().segments.is_empty()
    }

    /// Shrinks the pool to its size limit, unless interrupted by [`Pool::stop_shrinking`]. Blocks.
    pub(crate) fn shrink(&self) {
        let (segments, moving) = {
            let mut surplus = self.surplus.lock();
            (mem::take(&mut surplus.segments), surplus.retained.len())
        };
        if segments.is_empty() {
            return;
        }
        let Some(disk) = self.disk.as_ref() else {
            return;
        };
        tracing::info!(moving, "shrinking the disk cache");
        let mut is_small = true;
        for segment in segments.rev() {
            if let Err(error) = self.evacuate_segment(disk, segment) {
                tracing::warn!(%error, segment, "cannot move chunks while shrinking the disk cache; discarding them");
            }
            if self.should_stop_shrinking() {
                return;
            }
            if let Err(error) = self.truncate_segment(disk, segment) {
                tracing::warn!(
                    %error,
                    segment,
                    "cannot truncate a cache segment; the disk cache exceeds its configured size until the next \
                     restart"
                );
                is_small = false;
            }
        }
        if is_small {
            tracing::info!("finished shrinking the disk cache");
        }
    }

    /// Makes [`Pool::shrink`] return after the chunk that it is currently moving.
    pub(crate) fn stop_shrinking(&self) {
        self.stops_shrinking.store(true, Ordering::Relaxed);
    }

    fn should_stop_shrinking(&self) -> bool {
        self.stops_shrinking.load(Ordering::Relaxed)
    }

    /// Copies the chunks to keep from a segment into slots within the limit. Continues past chunks that cannot be read
    /// or written, and returns the first error.
    fn evacuate_segment(&self, disk: &Disk, segment: u32) -> io::Result<()> {
        let slots = segment_slot_range(segment);
        let retained: BTreeMap<_, _> = {
            let surplus = self.surplus.lock();
            let retained = surplus.retained.range(slots.clone());
            retained.map(|(slot, entry)| (*slot, *entry)).collect()
        };
        if retained.is_empty() {
            return Ok(());
        }
        let bytes = disk.layout.segment_file_size(segment)?.unwrap_or(0);
        let found = chunk_index(bytes);
        let path = disk.layout.segment_path(segment);
        let mut moved = Ok(());
        for handle in open_segment(
            &path,
            false,
            slots.start,
            found,
            disk.layout.segment_context(),
        )? {
            if self.should_stop_shrinking() {
                break;
            }
            if let Some(entry) = retained.get(&handle.number()) {
                moved = moved.and(self.move_chunk(&handle, *entry));
            }
        }
        moved
    }

    fn move_chunk(&self, from: &SlotHandle, entry: IndexEntry) -> io::Result<()> {
        let IndexEntry { contents, priority } = entry;
        // Skip the chunk if a reader's miss has already cached it again within the limit.
        if self.slot_table.filter_uncached(&[contents.name]).is_empty() {
            return Ok(());
        }
        from.fault_in_pages(contents.len)?;
        let bytes = from.bytes(contents.len);
        let sum = checksum::compute_checksum(&[bytes]);
        if ChunkName::of([bytes]) != contents.name {
            return Ok(());
        }
        // Record the chunk as seen, so that it enters the main eviction queue.
        self.slot_table.insert_ghost_if_new(contents.name);
        if let Some(slot) =
            self.fill_free_slot(contents, sum, |to| to.copy_from(from, contents.len))?
        {
            slot.eviction_counter().set(priority);
        }
        Ok(())
    }

    /// Releases the part of a segment that is beyond the size limit.
    fn truncate_segment(&self, disk: &Disk, segment: u32) -> io::Result<()> {
        // Save the moved chunks' new slots in the index first, or a crash would lose those chunks. Continue if that
        // fails, because the disk may be full and truncating frees space.
        if let Err(error) = self.checkpoint() {
            tracing::warn!(%error, segment, "cannot save the cache index while shrinking the disk cache");
        }
        disk.layout.truncate_segment(segment)?;
        // Then remove the old locations from the index.
        let slots = segment_slot_range(segment);
        self.surplus.lock().retained.split_off(&slots.start);
        slots.for_each(|slot| disk.index.mark_dirty(slot));
        Ok(())
    }
}

/// Returns the range of slot numbers that a full segment covers.
fn segment_slot_range(segment: u32) -> Range<u32> {
    let first = segment.saturating_mul(SEGMENT_SLOTS);
    first..first.saturating_add(SEGMENT_SLOTS)
}
