//! Collects cache and process statistics, for both nodes and edges.

use std::sync::atomic::Ordering;

use glimpse_cache::Cache;
use rustix::time::{ClockId, clock_gettime};

use super::{Metrics, millis};
use crate::{overload::OverloadDetector, telemetry};

impl Metrics {
    /// Copies the cache's statistics into the metrics.
    pub fn observe_cache(&self, cache: &Cache) {
        let cache = cache.stats();
        for (counter, value) in [
            (&self.cache_hits, cache.hits),
            (&self.cache_misses, cache.misses),
            (&self.cache_shared_fills, cache.shared_fills),
            (&self.cache_fill, cache.fill_bytes),
            (&self.cache_checks, cache.checks),
            (&self.cache_audits, cache.audits),
            (&self.cache_corrupt_slots, cache.corrupt_slots),
            (&self.cache_stale_slots, cache.stale_slots),
            (&self.cache_corrupt_sources, cache.corrupt_sources),
            (&self.cache_failed_sources, cache.failed_sources),
            (&self.cache_unpooled, cache.unpooled),
            (&self.cache_unwritten, cache.unwritten),
            (&self.cache_failed_writes, cache.failed_writes),
            (&self.cache_refused_unpooled, cache.refused_unpooled),
            (&self.cache_refused_growth, cache.refused_growth),
            (&self.cache_busy_slots, cache.busy_slots),
            (&self.cache_evictions, cache.evictions),
        ] {
            counter.inner().store(value, Ordering::Relaxed);
        }
        for (gauge, value) in [
            (&self.cache_used_slots, cache.used_slots),
            (&self.cache_slots, cache.slots),
            (&self.cache_aside_slots, cache.aside_slots),
            (&self.cache_behind, cache.behind),
            (&self.cache_used_memory_slots, cache.used_memory_slots),
            (&self.cache_memory_slots, cache.memory_slots),
        ] {
            gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
        }
    }

    /// Copies the kernel's statistics for this process, and its counts of spans and lost log lines, into the metrics.
    /// Reads files under `/proc`.
    pub fn observe_process(&self, overload: &OverloadDetector) {
        let dropped = self.log_dropped_lines.inner();
        dropped.store(telemetry::dropped_lines(), Ordering::Relaxed);
        // Values that Linux does not provide are zero.
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        let bytes = |name| parse_proc_status_size(&status, name).unwrap_or(0);
        let open_files = std::fs::read_dir("/proc/self/fd").map_or(0, |fds| fds.count() as u64);
        for (gauge, value) in [
            (&self.process_resident, bytes("VmRSS:")),
            (&self.process_anonymous, bytes("RssAnon:")),
            (&self.process_open_files, open_files),
            (&self.process_lateness, millis(overload.scheduling_delay())),
        ] {
            gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
        }
        let spans = &glimpse_trace::COUNTERS;
        for (counter, value) in [
            (&self.trace_exported_spans, &spans.exported),
            (&self.trace_dropped_spans, &spans.dropped),
        ] {
            let value = value.load(Ordering::Relaxed);
            counter.inner().store(value, Ordering::Relaxed);
        }
        let cpu = clock_gettime(ClockId::ProcessCPUTime);
        let cpu = cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9;
        self.process_cpu
            .inner()
            .store(cpu.to_bits(), Ordering::Relaxed);
    }
}

/// Returns the size in the line of `/proc/self/status` that begins with `name`.
fn parse_proc_status_size(status: &str, name: &str) -> Option<u64> {
    let value = status.lines().find_map(|line| line.strip_prefix(name))?;
    let kib: u64 = value.trim().trim_end_matches(" kB").parse().ok()?;
    Some(kib << 10)
}
