//! Validates the ranges of counts and sizes, and the constraints between them.

use std::time::Duration;

use glimpse_host::values::format_size;

use crate::{Config, Problems};

/// The minimum of `cache.peer_timeout`. It must be well above the 100 ms between a busy peer's keep-alive messages.
const MIN_PEER_TIMEOUT: Duration = Duration::from_millis(300);

/// The maximum of `cache.max_download_traces`. This many traces take 80 MiB.
const MAX_EXPLAINED_DOWNLOADS: usize = 1_000_000;

/// The maximum of `workers.store_auditor.max_findings`.
const MAX_FINDINGS: usize = 1024;

/// The space that one finding of the store auditor is assumed to take in a registry command.
const FINDING_BYTES: usize = 256;

impl Config {
    pub(super) fn check_bounds(&self, found: &mut Problems) {
        let (limits, registry) = (&self.limits, &self.registry);
        let (cache, reaper) = (&self.cache, &self.workers.reaper);
        let (auditor, replicator) = (&self.workers.store_auditor, &self.workers.replicator);
        for (key, count) in [
            ("admin.connections", self.admin.connections),
            ("api.events.max_streams", self.api.events.max_streams),
            ("cache.max_fills", cache.max_fills),
            ("cache.max_image_stats", cache.accounts),
            ("cache.max_download_traces", cache.explained_downloads),
            ("cache.queue", cache.queue),
            ("cache.prefetch_attempts", cache.prefetch_attempts as usize),
            ("cache.manifest_rebuilds", cache.manifest_rebuilds),
            ("cache.concurrent_manifest_builds", cache.manifest_learns),
            ("locations.concurrency", self.locations.concurrency),
            ("cache.manifest_rebuild_queue", cache.manifest_rebuild_queue),
            ("limits.api_limit_max", limits.api_limit_max),
            ("limits.limit_param_default", limits.limit_param_default),
            ("limits.max_request_id_length", limits.max_request_id_length),
            ("limits.create_burst", limits.create_burst as usize),
            ("limits.concurrent_uploads", limits.concurrent_uploads),
            ("limits.concurrent_downloads", limits.concurrent_downloads),
            ("limits.resumable_uploads", limits.resumable_uploads),
            ("limits.connections", limits.connections),
            ("limits.concurrent_pages", limits.concurrent_pages),
            ("auth.remote.concurrency", self.auth.remote.concurrency),
            (
                "workers.quarantine_after",
                self.workers.quarantine_after as usize,
            ),
            ("workers.max_failing", self.workers.max_failing),
            ("workers.reaper.batch", reaper.batch),
            ("workers.reaper.max_failures", reaper.max_failures),
            ("workers.reaper.max_suspects", reaper.max_suspects),
            (
                "workers.store_auditor.reads_per_second",
                auditor.reads_per_second as usize,
            ),
            (
                "workers.store_auditor.scans_per_second",
                auditor.scans_per_second as usize,
            ),
            (
                "workers.replicator.copies_per_second",
                replicator.copies_per_second as usize,
            ),
            ("import.concurrent_jobs", self.import.concurrent_jobs),
            ("import.max_jobs", self.import.max_jobs),
            (
                "import.max_parallel_stores",
                self.import.max_parallel_stores,
            ),
            ("cluster.queue", self.cluster.queue),
            ("cluster.requests", self.cluster.requests),
            ("registry.queue", registry.queue),
            ("registry.max_batch", registry.max_batch),
            ("registry.heartbeat_ticks", registry.heartbeat_ticks),
        ] {
            found.require_nonzero(key, count);
        }
        let bytes = |bytes: usize| bytes as u64;
        for (key, size, min) in [
            ("cache.size", cache.size, 4 << 20),
            ("cache.overflow_memory", cache.unpooled_memory, 1 << 20),
            (
                "cluster.max_message",
                bytes(self.cluster.max_message),
                16 << 20,
            ),
            ("cluster.snapshot_rate", self.cluster.snapshot_rate, 1 << 20),
            ("limits.image_size_cap", limits.image_size_cap, 1),
            ("import.staging_size", self.import.staging_size, 1 << 20),
            (
                "limits.image_property_size",
                bytes(limits.image_property_bytes),
                1 << 10,
            ),
            (
                "limits.image_properties_size",
                bytes(limits.image_properties_bytes),
                1 << 10,
            ),
            ("limits.page_size", bytes(limits.page_bytes), 1 << 10),
            ("limits.json_body", bytes(limits.json_body_bytes), 1 << 10),
            (
                "limits.upload_window",
                bytes(limits.upload_window),
                256 << 10,
            ),
            // hyper's minimum buffer size.
            ("limits.header_size", bytes(limits.header_bytes), 8 << 10),
            ("limits.reserve_step", limits.reserve_step, 1 << 20),
            (
                "limits.resumable_max_append",
                limits.resumable_max_append,
                limits.resumable_min_append.max(1 << 20),
            ),
            ("workers.store_auditor.rate", auditor.rate, 1 << 20),
            ("workers.store_auditor.read_size", auditor.slice, 1 << 20),
            ("workers.replicator.rate", replicator.rate, 1 << 20),
            ("workers.replicator.min_rate", replicator.min_rate, 1),
            ("workers.replicator.read_size", replicator.slice, 1 << 20),
            ("log.buffer", bytes(self.log.buffer), 64 << 10),
            ("registry.max_batch_size", bytes(registry.max_batch_size), 1),
            (
                "registry.max_command_size",
                bytes(registry.max_command_size),
                64 << 10,
            ),
            (
                "registry.checkpoint_size",
                registry.checkpoint_size,
                1 << 20,
            ),
            ("registry.segment_size", registry.segment_size, 1 << 20),
            ("registry.table_cache", bytes(registry.table_cache), 1 << 20),
        ] {
            found.require_size(key, size, min);
        }
        // Memory for all download traces is allocated at startup, so their number needs an upper bound.
        if cache.explained_downloads > MAX_EXPLAINED_DOWNLOADS {
            let message = format!("must be at most {MAX_EXPLAINED_DOWNLOADS}");
            found.add("cache.max_download_traces", message);
        }
        // The store auditor saves all its findings in one registry command, so they must fit in `max_command_size`.
        let max_findings = (registry.max_command_size / FINDING_BYTES).clamp(256, MAX_FINDINGS);
        if !(1..=max_findings).contains(&auditor.max_findings) {
            let message = format!("must be between 1 and {max_findings}");
            found.add("workers.store_auditor.max_findings", message);
        }
        if reaper.max_orphan_percent > 100 {
            found.add("workers.reaper.max_orphan_percent", "must be at most 100");
        }
        if (1..1 << 20).contains(&cache.audit_rate) {
            let message = "must be 0 (no background verification) or at least 1MiB";
            found.add("cache.audit_rate", message);
        }
        if cache.peer_timeout < MIN_PEER_TIMEOUT {
            let message = format!("must be at least {MIN_PEER_TIMEOUT:?}");
            found.add("cache.peer_timeout", message);
        }
        if limits.limit_param_default > limits.api_limit_max {
            let message = "must not exceed limits.api_limit_max";
            found.add("limits.limit_param_default", message);
        }
        // `limits.json_memory` must hold the largest possible response. JSON escaping can turn one byte into six.
        let largest = limits
            .page_bytes
            .saturating_add(limits.image_properties_bytes.saturating_mul(8))
            .max(limits.json_body_bytes);
        if limits.json_memory < largest {
            let message = format!(
                "must be at least {}: limits.page_size plus 8 times limits.image_properties_size, or \
                 limits.json_body if that is larger",
                format_size(largest as u64)
            );
            found.add("limits.json_memory", message);
        }
        if registry.election_ticks <= registry.heartbeat_ticks {
            let message = "must exceed registry.heartbeat_ticks";
            found.add("registry.election_ticks", message);
        }
        if registry.segment_size < registry.max_command_size as u64 {
            let message = "must not be less than registry.max_command_size";
            found.add("registry.segment_size", message);
        }
    }
}
