//! Cache statistics, exported as metrics.

use std::sync::atomic::{AtomicU64, Ordering};

use super::Cache;

/// A snapshot of the cache's counters and gauges.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Stats {
    /// Chunks served from the cache.
    pub hits: u64,
    /// Chunks that were not cached and had to be read from their source.
    pub misses: u64,
    /// Reads that waited for a chunk that another reader was already fetching.
    pub shared_fills: u64,
    /// Total bytes of the chunks that were read from their source after a miss.
    pub fill_bytes: u64,
    /// Chunks served from heap memory because no slot was available or writable.
    pub unpooled: u64,
    /// Chunks that stayed only in the memory tier because the disk tier could not store them.
    pub unwritten: u64,
    /// Chunks in the memory tier that are waiting to be written to disk.
    pub behind: u64,
    /// Failed writes to the disk tier, of chunks or of the index.
    pub failed_writes: u64,
    /// Times that a read had to verify a cached chunk against its digest.
    pub checks: u64,
    /// Slots verified by an audit.
    pub audits: u64,
    /// Slots whose bytes did not match their digest. Their chunks are filled again.
    pub corrupt_slots: u64,
    /// Slots that failed their first verification after an unclean shutdown. The index may then be out of date, so
    /// these are not counted as corrupt.
    pub stale_slots: u64,
    /// Chunks read from a source that did not match their digest.
    pub corrupt_sources: u64,
    /// Source reads that failed or were short because the data is lost, truncated or unreachable.
    pub failed_sources: u64,
    /// Fills that failed because there was no room for the chunk, in a slot or in heap memory.
    pub refused_unpooled: u64,
    /// Slots reused for another chunk.
    pub evictions: u64,
    /// Times that the disk tier could not grow without using the space that must stay free.
    pub refused_growth: u64,
    /// Times that a slot could not be reused yet, because the kernel was still sending its previous chunk to a client.
    pub busy_slots: u64,
    /// Slots of the disk tier in use.
    pub used_slots: u64,
    /// Total slots of the disk tier.
    pub slots: u64,
    /// Slots of the disk tier that are quarantined because their contents became corrupt.
    pub aside_slots: u64,
    /// Slots of the memory tier in use.
    pub used_memory_slots: u64,
    /// Total slots of the memory tier.
    pub memory_slots: u64,
}

/// The counters that the cache maintains itself. The tiers supply the other statistics.
#[derive(Default)]
pub(super) struct Counters {
    pub(super) hits: AtomicU64,
    pub(super) misses: AtomicU64,
    pub(super) shared_fills: AtomicU64,
    pub(super) fill_bytes: AtomicU64,
    pub(super) unpooled: AtomicU64,
    pub(super) unwritten: AtomicU64,
    pub(super) checks: AtomicU64,
    pub(super) audits: AtomicU64,
    pub(super) corrupt_slots: AtomicU64,
    pub(super) stale_slots: AtomicU64,
    pub(super) corrupt_sources: AtomicU64,
    pub(super) failed_sources: AtomicU64,
    pub(super) refused_unpooled: AtomicU64,
}

pub(super) fn add_to_counter(counter: &AtomicU64, by: u64) {
    counter.fetch_add(by, Ordering::Relaxed);
}

impl Cache {
    /// Returns a snapshot of the cache's statistics.
    pub fn stats(&self) -> Stats {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let (used_slots, slots) = self.pool.usage();
        let (used_memory_slots, memory_slots) = self.memory.usage();
        Stats {
            hits: read(&self.counters.hits),
            misses: read(&self.counters.misses),
            shared_fills: read(&self.counters.shared_fills),
            fill_bytes: read(&self.counters.fill_bytes),
            unpooled: read(&self.counters.unpooled),
            unwritten: read(&self.counters.unwritten),
            behind: self.pending_writes.lock().len() as u64,
            checks: read(&self.counters.checks),
            audits: read(&self.counters.audits),
            corrupt_slots: read(&self.counters.corrupt_slots),
            stale_slots: read(&self.counters.stale_slots),
            corrupt_sources: read(&self.counters.corrupt_sources),
            failed_sources: read(&self.counters.failed_sources),
            refused_unpooled: read(&self.counters.refused_unpooled),
            failed_writes: self.pool.failed_writes(),
            evictions: self.pool.slot_table.evictions(),
            refused_growth: self.pool.growth_failure_count(),
            busy_slots: self.pool.busy_slot_skips(),
            used_slots,
            slots,
            aside_slots: self.pool.slot_table.quarantined_count(),
            used_memory_slots,
            memory_slots,
        }
    }
}
