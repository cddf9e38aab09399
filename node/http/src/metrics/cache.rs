//! The metrics of the chunk cache.

use glimpse_base::metrics::{Counter, Gauge, set_counter, set_gauge};
use glimpse_cache::Cache;

glimpse_base::metrics! {
    /// The metrics of the cache of a node or an edge.
    pub struct CacheMetrics {
        cache_hits: Counter = "cache_hits_total",
            "Chunks found in the cache";
        cache_misses: Counter = "cache_misses_total",
            "Chunks that were not in the cache and had to be fetched";
        cache_shared_fills: Counter = "cache_shared_fills_total",
            "Reads that waited for a chunk that another reader was already fetching";
        cache_fill: Counter = "cache_fill_bytes_total",
            "Bytes fetched into the cache";
        cache_checks: Counter = "cache_checks_total",
            "Cached chunks that were verified against their digest again";
        cache_audits: Counter = "cache_audits_total",
            "Cached chunks that were verified in the background, without being read by a client";
        cache_audit_walk: Gauge = "cache_audit_walk_seconds",
            "Time to verify all cached chunks in memory: the last pass, or the current one if it has already taken \
             longer. It exceeds cache.audit_interval if cache.audit_rate is too low";
        cache_corrupt_slots: Counter = "cache_corrupt_slots_total",
            "Cache slots whose data did not match its digest. Once detected, the data is not served and is fetched \
             again";
        cache_stale_slots: Counter = "cache_stale_slots_total",
            "Cache slots that did not contain the indexed chunk after a crash. The data is never served and is \
             fetched again";
        cache_corrupt_sources: Counter = "cache_corrupt_sources_total",
            "Chunks from a store that did not match their digest. They are never served";
        cache_failed_sources: Counter = "cache_failed_sources_total",
            "Chunk reads that no store could serve because the object is missing, truncated or unreachable";
        cache_unpooled: Counter = "cache_unpooled_total",
            "Chunks served from cache.overflow_memory because neither cache tier had a slot for them";
        cache_unwritten: Counter = "cache_unwritten_total",
            "Chunks kept only in memory because the disk tier could not store them";
        cache_failed_writes: Counter = "cache_failed_writes_total",
            "Failed writes of chunks or of the index to the cache disk. The affected chunks are still served";
        cache_refused_unpooled: Counter = "cache_refused_unpooled_total",
            "Chunks that got neither a cache slot nor space in cache.overflow_memory";
        cache_refused_growth: Counter = "cache_refused_growth_total",
            "Times that the disk tier could not grow because the disk had no free space beyond cache.keep_free";
        cache_busy_slots: Counter = "cache_busy_slots_total",
            "Cache slots that could not be reused because their data was still being sent to a client";
        cache_evictions: Counter = "cache_evictions_total",
            "Disk tier slots whose chunk was evicted to make room for another";
        cache_used_slots: Gauge = "cache_used_slots",
            "Used slots in the disk tier";
        cache_slots: Gauge = "cache_slots",
            "Total slots in the disk tier";
        cache_aside_slots: Gauge = "cache_aside_slots",
            "Disk tier slots that are out of use until the next restart because their data became corrupt. At most \
             one slot in 64 is set aside";
        cache_behind: Gauge = "cache_behind_chunks",
            "Chunks in the memory tier that are waiting to be written to the disk tier";
        cache_used_memory_slots: Gauge = "cache_used_memory_slots",
            "Used slots in the memory tier";
        cache_memory_slots: Gauge = "cache_memory_slots",
            "Total slots in the memory tier";
    }
}

impl CacheMetrics {
    /// Reads the cache's statistics, for a scrape.
    pub fn observe(&self, cache: &Cache) {
        let stats = cache.stats();
        set_counter(&self.cache_hits, stats.hits);
        set_counter(&self.cache_misses, stats.misses);
        set_counter(&self.cache_shared_fills, stats.shared_fills);
        set_counter(&self.cache_fill, stats.fill_bytes);
        set_counter(&self.cache_checks, stats.checks);
        set_counter(&self.cache_audits, stats.audits);
        set_counter(&self.cache_corrupt_slots, stats.corrupt_slots);
        set_counter(&self.cache_stale_slots, stats.stale_slots);
        set_counter(&self.cache_corrupt_sources, stats.corrupt_sources);
        set_counter(&self.cache_failed_sources, stats.failed_sources);
        set_counter(&self.cache_unpooled, stats.unpooled);
        set_counter(&self.cache_unwritten, stats.unwritten);
        set_counter(&self.cache_failed_writes, stats.failed_writes);
        set_counter(&self.cache_refused_unpooled, stats.refused_unpooled);
        set_counter(&self.cache_refused_growth, stats.refused_growth);
        set_counter(&self.cache_busy_slots, stats.busy_slots);
        set_counter(&self.cache_evictions, stats.evictions);
        set_gauge(&self.cache_used_slots, stats.used_slots);
        set_gauge(&self.cache_slots, stats.slots);
        set_gauge(&self.cache_aside_slots, stats.aside_slots);
        set_gauge(&self.cache_behind, stats.behind);
        set_gauge(&self.cache_used_memory_slots, stats.used_memory_slots);
        set_gauge(&self.cache_memory_slots, stats.memory_slots);
    }
}
