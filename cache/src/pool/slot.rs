//! A slot that holds a chunk: shared ownership by its readers, and tracking of when its bytes were verified.
//!
//! The guarantee: bytes are served only if they have been verified against the chunk's digest since the process started
//! (a fill counts). They must also have been verified against the digest, or against the checksum taken at that time
//! (`checksum`):
//!
//! - within the audit interval, which limits how long corruption of resident pages can go undetected (another process
//!   writing the file, a bad DIMM), and
//! - since their pages were last found missing from memory, that is, since they were last read from disk.
//!
//! Residency is checked with mincore(2), at most once per slot per residency interval, because that call costs more
//! than the rest of a hit. This leaves two gaps in which pages can be reread from disk and go unverified until the
//! audit interval ends: pages that leave memory and return within one residency interval, and pages of data that is
//! already being sent to a slow client. Locked memory needs no such check.
//!
//! If the disk fails while the kernel reads pages for a socket, the write fails and the connection ends. If it fails
//! while this process reads the mapping, SIGBUS would kill the process. [`Slot::fault_in_pages`] therefore faults in all
//! pages first, which reports the failure as an error.
//!
//! Reads perform all of these checks. Corruption in resident chunks that are not being read is found by the audit
//! ([`crate::Cache::audit`]). Other chunks are verified when they are read back from disk.

use std::{
    collections::VecDeque,
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;

use super::{
    index::SlotContents,
    map::{Residency, SlotHandle},
};
use crate::{
    chunk::ChunkName,
    eviction::Uses,
    sync::{
        Mutex, MutexGuard,
        atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering},
    },
};

/// The slots that hold no chunk.
pub(super) struct FreeList {
    /// Usable slots, taken from the back. A slot whose write failed goes to the front.
    handles: Mutex<VecDeque<SlotHandle>>,
    /// Quarantined slots, oldest first. Their contents became corrupt, so the disk may be bad there.
    quarantined: Mutex<VecDeque<SlotHandle>>,
    /// Maximum number of quarantined slots. Beyond it, the oldest is put back into use.
    max_quarantined: usize,
}

/// Capacity up to which shrinking the free list's allocation is not worthwhile.
const MIN_SHRINK_CAPACITY: usize = 1024;

/// At most one in this many slots can be quarantined.
const QUARANTINE_DIVISOR: usize = 64;

impl FreeList {
    /// Creates an empty free list for a tier of at most `slots` slots.
    pub(super) fn new(slots: u32) -> Self {
        Self {
            handles: Mutex::default(),
            quarantined: Mutex::default(),
            max_quarantined: slots as usize / QUARANTINE_DIVISOR,
        }
    }

    /// Takes a usable slot, if there is one.
    pub(super) fn take(&self) -> Option<SlotHandle> {
        let mut handles = self.lock();
        let handle = handles.pop_back();
        // The list starts with all of the pool's slots, so release its memory as it drains.
        if handles.capacity() > MIN_SHRINK_CAPACITY && handles.len() < handles.capacity() / 4 {
            let left = handles.len() * 2;
            handles.shrink_to(left);
        }
        handle
    }

    /// Locks and returns the list of usable slots.
    pub(super) fn lock(&self) -> MutexGuard<'_, VecDeque<SlotHandle>> {
        self.handles.lock()
    }

    /// Returns the number of quarantined slots.
    pub(super) fn quarantined_count(&self) -> usize {
        self.quarantined.lock().len()
    }

    fn quarantine(&self, handle: SlotHandle) {
        let mut quarantined_slots = self.quarantined.lock();
        quarantined_slots.push_back(handle);
        if quarantined_slots.len() > self.max_quarantined
            && let Some(oldest) = quarantined_slots.pop_front()
        {
            drop(quarantined_slots);
            self.lock().push_front(oldest);
        }
    }
}

/// A point in time: milliseconds since the pool was opened, plus one. 0 means never.
pub(super) type PoolMillis = u64;

/// How often a tier verifies a slot (`audit`) and checks that its pages are in memory (`residency`), and the clock for
/// both.
#[derive(Clone)]
pub(crate) struct VerifyIntervals {
    opened: Instant,
    pub(super) audit: PoolMillis,
    pub(super) residency: PoolMillis,
}

/// A slot that holds a chunk. Any owner of a reference may read it.
pub(crate) struct Slot {
    handle: Option<SlotHandle>,
    free: Arc<FreeList>,
    contents: SlotContents,
    generation: u32,
    uses: Uses,
    /// When the bytes were last verified.
    verified_at: AtomicU64,
    /// When the pages were last known to be in memory.
    resident_at: AtomicU64,
    /// Checksum of the bytes, taken when they matched the digest. 0 if they were never verified, so that only the index
    /// says what the slot holds. `checksum::DEFERRED` if they matched, but no checksum has been taken yet.
    checksum: AtomicU64,
    /// Number of reads, counted up to the hot threshold (`cache/hot.rs`). A concurrent increment may be lost.
    reads: AtomicU8,
    /// Whether the bytes became corrupt after they had been verified.
    damaged: AtomicBool,
}

impl VerifyIntervals {
    /// Starts the clock, with the given intervals.
    pub(crate) fn new(audit: Duration, residency: Duration) -> Self {
        let milliseconds =
            |time: Duration| PoolMillis::try_from(time.as_millis()).unwrap_or(u64::MAX);
        Self {
            opened: Instant::now(),
            audit: milliseconds(audit),
            residency: milliseconds(residency),
        }
    }

    /// Turns off residency checks, for pages that cannot leave memory.
    pub(super) fn without_residency_checks(self) -> Self {
        Self {
            residency: PoolMillis::MAX,
            ..self
        }
    }

    pub(super) fn now(&self) -> PoolMillis {
        PoolMillis::try_from(self.opened.elapsed().as_millis()).map_or(u64::MAX, |now| now + 1)
    }
}

impl Slot {
    /// Creates a slot whose bytes have not been verified.
    pub(super) fn new(
        handle: SlotHandle,
        free: Arc<FreeList>,
        contents: SlotContents,
        generation: u32,
    ) -> Self {
        Self {
            handle: Some(handle),
            free,
            contents,
            generation,
            uses: Uses::default(),
            verified_at: AtomicU64::new(0),
            resident_at: AtomicU64::new(0),
            checksum: AtomicU64::new(0),
            reads: AtomicU8::new(0),
            damaged: AtomicBool::new(false),
        }
    }

    pub(super) fn contents(&self) -> SlotContents {
        self.contents
    }

    /// Returns the digest of the slot's chunk.
    pub(crate) fn name(&self) -> ChunkName {
        self.contents.name
    }

    /// Returns the length of the slot's chunk.
    pub(crate) fn len(&self) -> u32 {
        self.contents.len
    }

    pub(super) fn generation(&self) -> u32 {
        self.generation
    }

    pub(super) fn eviction_counter(&self) -> &Uses {
        &self.uses
    }

    /// Returns the slot's bytes. They can be anything if the slot has not been verified.
    pub(super) fn bytes(&self) -> &[u8] {
        match &self.handle {
            Some(handle) => handle.bytes(self.contents.len),
            None => &[],
        }
    }

    pub(super) fn fault_in_pages(&self) -> io::Result<()> {
        match &self.handle {
            Some(handle) => handle.fault_in_pages(self.contents.len),
            None => Ok(()),
        }
    }

    /// Copies the chunk to another slot, and returns whether the copy is resident in memory.
    pub(super) fn copy_to(&self, other: &mut SlotHandle) -> io::Result<bool> {
        match &self.handle {
            Some(handle) => other.copy_from(handle, self.contents.len),
            None => Err(io::ErrorKind::NotFound.into()),
        }
    }

    /// Returns the bytes as a slice of the mapping that pins this slot.
    pub(super) fn pin(self: &Arc<Self>) -> Bytes {
        Arc::clone(self).into_bytes()
    }

    /// Converts this reference into a slice of the mapping that pins the slot.
    pub(super) fn into_bytes(self: Arc<Self>) -> Bytes {
        Bytes::from_owner(Pin(self))
    }

    /// Whether the bytes may be served without verifying them now.
    pub(super) fn is_servable(&self, checks: &VerifyIntervals) -> bool {
        let now = checks.now();
        let verified = self.verified_at.load(Ordering::Acquire);
        if verified == 0 || now.saturating_sub(verified) >= checks.audit {
            return false;
        }
        let resident = self.resident_at.load(Ordering::Relaxed);
        if resident != 0 && now.saturating_sub(resident) < checks.residency {
            return true;
        }
        // The pages may be resident only because another reader has just loaded them to verify them. That reader clears
        // `verified_at` first, so read it again after the residency check.
        if self.residency() != Residency::All
            || self.verified_at.load(Ordering::Acquire) != verified
        {
            return false;
        }
        self.resident_at.store(now, Ordering::Relaxed);
        true
    }

    /// Increments the read count unless it has reached the threshold `hot`. Returns true for the read that reaches it.
    pub(crate) fn count_read(&self, hot: u8) -> bool {
        let reads = self.reads.load(Ordering::Relaxed);
        if reads >= hot {
            return false;
        }
        self.reads.store(reads + 1, Ordering::Relaxed);
        reads + 1 == hot
    }

    /// Overwrites the read count.
    pub(crate) fn set_reads(&self, reads: u8) {
        self.reads.store(reads, Ordering::Relaxed);
    }

    /// Returns true if the read count has reached `hot`.
    pub(crate) fn is_hot(&self, hot: u8) -> bool {
        self.reads.load(Ordering::Relaxed) >= hot
    }

    /// Returns true if the whole chunk is resident in memory.
    pub(crate) fn is_in_memory(&self) -> bool {
        self.residency() == Residency::All
    }

    /// Returns how much of the chunk is resident in memory.
    pub(super) fn residency(&self) -> Residency {
        match &self.handle {
            Some(handle) => handle.residency(self.contents.len),
            None => Residency::None,
        }
    }

    /// Drops the slot's pages from memory, except those in use.
    pub(super) fn drop_pages(&self) -> io::Result<()> {
        match &self.handle {
            Some(handle) => handle.drop_pages(),
            None => Ok(()),
        }
    }

    /// Records that the slot's contents match its digest and have checksum `sum`. The contents may be on disk only.
    pub(super) fn set_checksum(&self, sum: u64) {
        self.checksum.store(sum, Ordering::Relaxed);
    }

    /// Returns the expected checksum of the slot's bytes, or 0 if it is unknown.
    pub(super) fn checksum(&self) -> u64 {
        self.checksum.load(Ordering::Relaxed)
    }

    pub(super) fn mark_verified(&self, now: PoolMillis) {
        self.resident_at.store(now, Ordering::Relaxed);
        self.verified_at.store(now, Ordering::Release);
    }

    /// Records that the slot does not match its digest. If it matched earlier, it is quarantined when dropped.
    pub(super) fn mark_corrupt(&self) {
        self.damaged.store(self.has_checksum(), Ordering::Relaxed);
    }

    pub(super) fn has_checksum(&self) -> bool {
        self.checksum() != 0
    }

    /// Returns the slot's number in the pool.
    pub(super) fn number(&self) -> u32 {
        self.handle.as_ref().map_or(u32::MAX, SlotHandle::number)
    }

    #[cfg(test)]
    pub(crate) fn corrupt(&self) {
        self.handle.as_ref().unwrap().corrupt();
    }

    #[cfg(test)]
    pub(crate) fn page_out(&self) {
        self.handle.as_ref().unwrap().page_out();
    }

    pub(super) fn mark_unverified(&self) {
        self.verified_at.store(0, Ordering::SeqCst);
    }

    pub(super) fn is_verified(&self) -> bool {
        self.verified_at.load(Ordering::Acquire) != 0
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let Some(handle) = self.handle.take() else {
            return;
        };
        if *self.damaged.get_mut() {
            self.free.quarantine(handle)
        } else {
            self.free.lock().push_back(handle)
        }
    }
}

/// Keeps a slot from being reused while a slice of it exists.
struct Pin(Arc<Slot>);

impl AsRef<[u8]> for Pin {
    fn as_ref(&self) -> &[u8] {
        self.0.bytes()
    }
}
