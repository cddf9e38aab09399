//! The list, with names and descriptions, of all of the node's metrics.
//!
//! Names have the form `<part>_<noun>_<unit>`, and counters end in `_total`. Events are counted where they happen,
//! through the public fields. Values that other components track themselves (the cache, the registry and the process)
//! are copied in by [`Metrics::observe`] on each scrape. A test checks that `docs/reference/metrics.md` matches
//! [`Metrics::document`].

mod labels;
mod observed;
mod recording;
mod registration;

use std::{fmt::Write as _, sync::Arc, time::Duration};

use prometheus_client::{
    encoding::text,
    metrics::{counter::Counter, family::Family, gauge::Gauge, histogram::Histogram},
    registry::Registry,
};

pub use self::labels::{
    BuildLabel, CallLabels, OutcomeLabel, ReasonLabel, RequestLabels, RouteLabel, StoreLabel,
    WorkerLabels,
};
pub use self::registration::Description;
use self::registration::{NewMetric, metrics, register};

metrics! {
    node_build: Family<BuildLabel, Gauge> = "node_build",
        "Always 1; the label says which version runs";
    node_start: Gauge = "node_start_seconds",
        "When this process began, seconds since the Unix epoch";
    node_ready: Gauge = "node_ready",
        "Whether requests should be sent to this node (1); 0: a store is closed, a disk takes nothing, or what else /ready tells";
    config_stale: Gauge = "config_stale",
        "1: the last reload was refused, and the settings of before hold";
    config_pending_restart: Gauge = "config_pending_restart",
        "Settings that the last reload found changed and that need a restart";
    process_cpu: Counter<f64> = "process_cpu_seconds_total",
        "Time that the process has spent on processors";
    process_resident: Gauge = "process_resident_bytes",
        "Memory of the process that is resident, mapped pool included";
    process_anonymous: Gauge = "process_anonymous_bytes",
        "Resident memory that belongs to no file, without the memory tier of the cache";
    process_open_files: Gauge = "process_open_files",
        "File descriptors in use";
    process_lateness: Gauge = "process_lateness_milliseconds",
        "How long work of this node waited for a processor last; past limits.max_lateness new downloads are refused";
    log_dropped_lines: Counter = "log_dropped_lines_total",
        "Lines of the log that were lost: its reader did not keep up, or is gone";

    policy_reloads: Counter = "policy_reloads_total",
        "Times that the policy was read again, because its files had changed or on demand";
    policy_reload_failures: Counter = "policy_reload_failures_total",
        "Changes of the policy's files that cannot be used";
    policy_stale: Gauge = "policy_stale",
        "1: the policy's files cannot be used as they are now, and the rules of before hold";
    policy_remote_failures: Counter = "policy_remote_failures_total",
        "Questions to servers that the policy's rules name which were not answered, and refused";

    http_connections: Gauge = "http_connections",
        "Connections to the API that are open";
    http_accepted_connections: Counter = "http_accepted_connections_total",
        "Connections to the API that were taken";
    http_refused_connections: Counter = "http_refused_connections_total",
        "Connections to the API past a bound (of all, or of one peer), answered 503 or dropped";
    http_failed_connections: Counter = "http_failed_connections_total",
        "Connections to the API that ended with an error: cut, late, slow or not HTTP";
    http_panics: Counter = "http_panics_total",
        "Requests whose handler panicked, answered 500";
    http_last_panic: Gauge = "http_last_panic_seconds",
        "When a handler panicked last, seconds since the Unix epoch; 0: never";
    http_requests: Family<RequestLabels, Counter> = "http_requests_total",
        "Requests answered, by route template, method and class of status";
    http_request_duration: Family<RouteLabel, Histogram> = "http_request_duration_seconds",
        "Time from the head of a request to the head of its answer, by route template";
    http_held: Gauge = "http_held_bytes",
        "Bytes of large JSON bodies and answers in memory (limits.json_memory)";
    http_refused_memory: Counter = "http_refused_memory_total",
        "JSON bodies and answers that were answered 503 because others hold limits.json_memory";
    http_refused_turns: Counter = "http_refused_turns_total",
        "Listings and PATCHes that were answered 503 because their turn did not come within limits.turn_timeout";
    http_refused_creates: Counter = "http_refused_creates_total",
        "Images that were not made because their project makes them faster than limits.create_rate, answered 429";
    http_event_streams: Gauge = "http_event_streams",
        "Streams by which edges hear of changes to images (api.events.max_streams)";
    http_received_bytes: Counter = "http_received_bytes_total",
        "Bytes read from connections to the API, heads included";
    http_sent_bytes: Counter = "http_sent_bytes_total",
        "Bytes written to connections to the API, heads included";

    auth_cache_hits: Counter = "auth_cache_hits_total",
        "Tokens about which the answer of the identity service was remembered";
    auth_cache_misses: Counter = "auth_cache_misses_total",
        "Tokens about which it was not: the request asked, or waited for another one's answer";
    auth_validations: Family<OutcomeLabel, Counter> = "auth_validations_total",
        "Questions to the identity service about tokens, by outcome (valid, invalid; failed: late, unreachable or a wrong answer)";
    auth_validation_duration: Histogram = "auth_validation_duration_seconds",
        "Time that such a question took";
    auth_cached_tokens: Gauge = "auth_cached_tokens",
        "Valid tokens that are remembered";

    upload_transfers: Gauge = "upload_transfers",
        "Uploads in progress";
    upload_open: Gauge = "upload_open",
        "Uploads that can be resumed and have not come to their end, whether data comes or not";
    upload_finished: Counter = "upload_finished_total",
        "Uploads that made an image active";
    upload_failed: Counter = "upload_failed_total",
        "Uploads whose head was in order and that failed all the same: the registry did not let them begin, or data, store or client failed";
    upload_refused: Family<ReasonLabel, Counter> = "upload_refused_total",
        "Uploads that were refused because of a bound of this node, by reason (slots)";
    upload_bytes: Counter = "upload_bytes_total",
        "Bytes of image data taken in, of uploads whose data came whole";
    download_transfers: Gauge = "download_transfers",
        "Downloads in progress";
    download_begun: Counter = "download_begun_total",
        "Downloads begun: answers with image data, their first chunk at hand";
    download_refused: Family<ReasonLabel, Counter> = "download_refused_total",
        "Downloads that were answered 503, by reason (slots; overload: work waits longer than limits.max_lateness; unreadable: the first chunk could not be had; cache: there was no room for it; manifest: it is lost, and no store has the data that it is made from)";
    download_left: Counter = "download_left_total",
        "Downloads that had begun and that the client broke off";
    download_broken: Counter = "download_broken_total",
        "Downloads that had begun and were broken off because the rest could not be read or was damaged";
    download_bytes: Counter = "download_bytes_total",
        "Bytes of image data handed to connections";

    task_running: Gauge = "task_running",
        "Tasks that this node works on";
    task_ended: Family<OutcomeLabel, Counter> = "task_ended_total",
        "Tasks that this node brought to their end, by outcome (success, failure, cancelled)";
    task_bytes: Counter = "task_bytes_total",
        "Bytes of image data that tasks put into staging and stores";
    task_oldest: Gauge = "task_oldest_seconds",
        "Time since the oldest task that has not ended was made; 0: there is none";

    registry_term: Gauge = "registry_term",
        "Raft term";
    registry_leader: Gauge = "registry_leader",
        "Whether this node leads the group (1) or not (0)";
    registry_committed: Gauge = "registry_committed_index",
        "Last log entry that is committed";
    registry_applied: Gauge = "registry_applied_index",
        "Last log entry that is applied";
    registry_durable: Gauge = "registry_durable_index",
        "Last log entry whose effect on the tables survives a power cut";
    registry_first: Gauge = "registry_first_index",
        "First entry that is still in the log";
    registry_voter: Gauge = "registry_voter",
        "Whether this node votes in the group (1) or only learns (0)";
    registry_waiting: Gauge = "registry_waiting_requests",
        "Proposals and reads that wait for the group";
    registry_snapshots: Gauge = "registry_sent_snapshots",
        "Snapshots of the registry on their way from this node to others";
    registry_syncs: Counter = "registry_log_syncs_total",
        "Times that the log was made durable (fsync)";
    registry_sync_time: Counter = "registry_log_sync_milliseconds_total",
        "How long that took together";
    registry_slowest_sync: Gauge = "registry_log_slowest_sync_milliseconds",
        "How long the slowest of the last 10 to 20 seconds took; each write waits for one";
    registry_clock_behind: Gauge = "registry_clock_behind_seconds",
        "How far this node's clock is behind the latest time in the registry; until it has caught up, times of images stand still";
    registry_torn_writes: Gauge = "registry_torn_writes",
        "Torn or damaged writes that were found at the end of the log, and whose saved files an operator has not removed; see the warnings of /status";
    registry_images: Gauge = "registry_images",
        "Images in the registry";
    reaper_pending_deletes: Gauge = "reaper_pending_deletes",
        "Deleted images and broken uploads whose data waits to be removed (10000: or more)";

    reaper_objects: Counter = "reaper_objects_total",
        "Objects of deleted images that were removed from stores";
    reaper_uploads: Counter = "reaper_uploads_total",
        "Uploads of dead processes that were undone";
    reaper_orphans: Counter = "reaper_orphans_total",
        "Objects without an image that were removed from stores";
    reaper_manifests: Counter = "reaper_manifests_total",
        "Manifests that no image names any more and that were removed";
    purger_unremembered_keys: Counter = "purger_unremembered_keys_total",
        "Encryption keys of deleted images that stay because they could not be noted: see workers.purger.max_secrets";
    purger_left_keys: Counter = "purger_left_keys_total",
        "Those that stay because they are not known to be of the image's project, were refused, or were given up";

    worker_steps: Family<WorkerLabels, Counter> = "worker_steps_total",
        "Steps of a worker that went well";
    worker_failures: Family<WorkerLabels, Counter> = "worker_failures_total",
        "Those that failed";
    worker_bytes: Family<WorkerLabels, Counter> = "worker_bytes_total",
        "Bytes that its steps have read or moved";
    worker_items: Family<WorkerLabels, Counter> = "worker_items_total",
        "Items that they have seen to";
    worker_passes: Family<WorkerLabels, Counter> = "worker_passes_total",
        "Its passes that have ended";
    worker_found: Family<WorkerLabels, Counter> = "worker_found_total",
        "Things that it has found to be wrong or to do";
    worker_healed: Family<WorkerLabels, Counter> = "worker_healed_total",
        "Those that it has put right";
    worker_backlog: Family<WorkerLabels, Gauge> = "worker_backlog_items",
        "Things that wait for it";
    worker_backlog_age: Family<WorkerLabels, Gauge> = "worker_backlog_age_seconds",
        "How long the oldest of them has waited";
    worker_quarantined: Family<WorkerLabels, Gauge> = "worker_quarantined_items",
        "Things that have failed workers.quarantine_after times in a row";
    worker_last_pass: Family<WorkerLabels, Gauge> = "worker_last_pass_timestamp_seconds",
        "When its last pass ended; 0: none has";
    worker_dry_run: Family<WorkerLabels, Gauge> = "worker_dry_run",
        "1: an operator has told it to change nothing";
    worker_paused: Family<WorkerLabels, Gauge> = "worker_paused",
        "1: an operator has paused it";
    audit_bytes: Counter = "audit_bytes_total",
        "Bytes that the auditor of stores has read";
    audit_suspected: Gauge = "audit_suspected_copies",
        "Stored copies that were defective at one look, and wait for the second";
    audit_defective: Gauge = "audit_defective_copies",
        "Stored copies that were missing, of the wrong size, corrupt or unreadable at two looks";
    images_lost: Gauge = "images_lost",
        "Images of which every copy is defective";
    images_short: Gauge = "images_short_of_copies",
        "Other images that have fewer sound copies than they are to have";
    audit_unchecked: Gauge = "audit_unchecked_copies",
        "Copies that the last pass left out: their store stayed away, or is not configured";
    audit_last_pass: Gauge = "audit_last_pass_timestamp_seconds",
        "When this node's last pass through the stores ended; 0: none has";

    cache_hits: Counter = "cache_hits_total",
        "Chunks found in the cache";
    cache_misses: Counter = "cache_misses_total",
        "Chunks that had to be filled";
    cache_shared_fills: Counter = "cache_shared_fills_total",
        "Readers that waited for another reader's fill";
    cache_fill: Counter = "cache_fill_bytes_total",
        "Bytes filled into the cache";
    cache_from_nodes: Counter = "cache_from_nodes_bytes_total",
        "Bytes filled into the cache that another node gave, which had them or read them for all";
    cache_to_nodes: Counter = "cache_to_nodes_bytes_total",
        "Bytes of chunks that other nodes were given";
    cache_checks: Counter = "cache_checks_total",
        "Chunks in the cache that were compared with their names again";
    cache_audits: Counter = "cache_audits_total",
        "Chunks in the cache that were compared with their names though nobody read them";
    cache_audit_walk: Gauge = "cache_audit_walk_seconds",
        "How long it takes to audit all that the cache has in memory: the last time, or this time if that is longer already; more than cache.audit_interval if cache.audit_rate is too low";
    cache_unsaved_reads_age: Gauge = "cache_unsaved_reads_age_seconds",
        "How long the oldest hit or time of access has waited to be written; more than cache.accounts_interval if the data directory cannot be written";
    cache_corrupt_slots: Counter = "cache_corrupt_slots_total",
        "Slots whose bytes did not match their name; refilled, and not served once found";
    cache_stale_slots: Counter = "cache_stale_slots_total",
        "Slots that after a crash did not hold what the index said; refilled, never served";
    cache_corrupt_sources: Counter = "cache_corrupt_sources_total",
        "Chunks from a store that did not match their name; never served";
    cache_failed_sources: Counter = "cache_failed_sources_total",
        "Times that no store gave a chunk that was asked for: its object is lost, cut short or out of reach";
    cache_unpooled: Counter = "cache_unpooled_total",
        "Chunks served from cache.unpooled_memory because neither tier could take them";
    cache_unwritten: Counter = "cache_unwritten_total",
        "Chunks that only memory has, because the pool could not take them";
    cache_failed_writes: Counter = "cache_failed_writes_total",
        "Writes that the disk of the pool refused: of chunks, which are served all the same, and of its index";
    cache_pool_lost: Gauge = "cache_pool_lost",
        "1: the pool is lost or its disk takes nothing, see the warnings of /status; what is read is kept in memory alone, or in what is still open of the pool; one that was lost at the start needs a restart";
    cache_refused_unpooled: Counter = "cache_refused_unpooled_total",
        "Chunks for which there was neither a slot nor room in cache.unpooled_memory";
    cache_refused_growth: Counter = "cache_refused_growth_total",
        "Times that the cache could not grow because the disk has no room that need not stay free";
    cache_busy_slots: Counter = "cache_busy_slots_total",
        "Slots passed over for a fill because what they held was still on its way to a client";
    cache_evictions: Counter = "cache_evictions_total",
        "Slots of the pool that were reused";
    cache_prefetched_images: Counter = "cache_prefetched_images_total",
        "Images that were to be fetched into the cache and are there, or on a disk of this node";
    cache_prefetch_failures: Counter = "cache_prefetch_failures_total",
        "Images whose fetch into the cache was given up";
    store_read_places: Family<StoreLabel, Gauge> = "store_read_places",
        "Chunks that are read from a store at once at most: cache.max_fills, and fewer where it is slow or fails";
    store_reads: Family<StoreLabel, Gauge> = "store_reads",
        "Chunks that are being read from a store";
    store_up: Family<StoreLabel, Gauge> = "store_up",
        "1: the server of a store answered its last probe; 0: it did not, or refused it";
    store_calls: Family<CallLabels, Counter> = "store_calls_total",
        "Calls of a store, by operation (stat; get and put begin a range and an object, read and write are a piece of them; delete; list)";
    store_failures: Family<CallLabels, Counter> = "store_failures_total",
        "Those of them that failed, after all their tries";
    store_seconds: Family<CallLabels, Counter<f64>> = "store_call_seconds_total",
        "Time that they took";
    store_bytes: Family<CallLabels, Counter> = "store_bytes_total",
        "Bytes of image data that they read and wrote";
    cache_used_slots: Gauge = "cache_used_slots",
        "Slots of the pool in use";
    cache_slots: Gauge = "cache_slots",
        "Slots of the pool in all";
    cache_aside_slots: Gauge = "cache_aside_slots",
        "Slots of the disk tier that are set aside until the next start, because bytes in them did not stay what they were; one in 64 at most";
    cache_behind: Gauge = "cache_behind_chunks",
        "Chunks in the memory tier that are still to be written to the pool";
    cache_used_memory_slots: Gauge = "cache_used_memory_slots",
        "Slots of the memory tier in use";
    cache_memory_slots: Gauge = "cache_memory_slots",
        "Slots of the memory tier in all";

    edge_offline: Gauge = "edge_offline", "1 while no address of the upstream is there";
    edge_link: Counter = "edge_link_bytes_total", "Bytes of answers that came from the upstream";
    edge_served: Counter = "edge_served_bytes_total",
        "Bytes of image data that this edge served itself";
    edge_hit: Counter = "edge_hit_bytes_total", "Those of them that were held when they were asked for";
    edge_from_site: Counter = "edge_from_site_bytes_total",
        "Bytes of chunks that came from other edges of the site";
    edge_to_site: Counter = "edge_to_site_bytes_total", "Bytes of chunks that went to them";
    edge_peers: Gauge = "edge_site_peers", "Other edges of the site that are there";
    edge_rights: Gauge = "edge_rights", "Pairs of caller and image that are remembered";
    edge_right_bound: Gauge = "edge_right_bound_seconds",
        "How long a right can outlast its revocation now: edge.right_ttl, or edge.offline_grace while cut off";
    edge_right_questions: Counter = "edge_right_questions_total",
        "Times that the upstream was asked whether a caller may download an image";
    edge_invalidations: Counter = "edge_invalidations_total",
        "Changes of images that a Glimpse upstream has told of";
    edge_mismatches: Counter = "edge_mismatches_total",
        "Images that were thrown away because their data was not that of their hash";
    nbd_connections: Gauge = "nbd_connections", "Open connections of `[[edge.nbd]]`";
    nbd_refused_connections: Counter = "nbd_refused_connections_total",
        "Connections that were closed at once: `edge.nbd_limits.connections`";
    nbd_requests: Counter = "nbd_requests_total", "Requests of NBD clients";
    nbd_errors: Counter = "nbd_errors_total", "Those of them that were answered with an error";
}

/// This list and the following ones hold the label values that are exported as 0 from startup.
const VALIDATIONS: &[&str] = &["valid", "invalid", "failed"];
const TASK_OUTCOMES: &[&str] = &["success", "failure", "cancelled"];
const UPLOAD_REASONS: &[&str] = &["slots"];
const DOWNLOAD_REASONS: &[&str] = &["slots", "overload", "unreadable", "cache", "manifest"];

/// A component whose counters are copied into the metrics at each scrape.
pub trait MetricsSource {
    /// Copies the current values into `metrics`.
    fn report(&self, metrics: &Metrics);
}

impl<T: MetricsSource> MetricsSource for Arc<T> {
    fn report(&self, metrics: &Metrics) {
        T::report(self, metrics);
    }
}

impl Metrics {
    /// Updates the metrics whose values `source` keeps. Call this before [`Self::encode`].
    pub fn observe(&self, source: &impl MetricsSource) {
        source.report(self);
    }

    /// Creates the metrics for a starting node. Series with a reason or outcome label are created up front, so that a
    /// rate over them includes the first event.
    pub fn new() -> Self {
        let metrics = Self::default();
        for (family, reasons) in [
            (&metrics.upload_refused, UPLOAD_REASONS),
            (&metrics.download_refused, DOWNLOAD_REASONS),
        ] {
            for reason in reasons {
                drop(family.get_or_create(&ReasonLabel { reason }));
            }
        }
        for (family, outcomes) in [
            (&metrics.auth_validations, VALIDATIONS),
            (&metrics.task_ended, TASK_OUTCOMES),
        ] {
            for outcome in outcomes {
                drop(family.get_or_create(&OutcomeLabel { outcome }));
            }
        }
        metrics
    }

    /// Encodes all metrics in the OpenMetrics text format.
    pub fn encode(&self) -> String {
        let mut out = String::with_capacity(16 << 10);
        // Writing to a string does not fail.
        let _ = text::encode(&mut out, &self.registry);
        out
    }

    /// Returns the descriptions of all metrics.
    pub fn descriptions(&self) -> &[Description] {
        &self.descriptions
    }

    /// Generates the content of `docs/reference/metrics.md`.
    pub fn document() -> String {
        let mut out = String::from(
            "# Metrics\n\n\
             What `/metrics` of the admin listener (`admin.listen`) shows, in OpenMetrics text.\n\
             This file is the list in `node/host/src/metrics.rs`, and a test keeps it so.\n\n\
             | name | kind | meaning |\n| --- | --- | --- |\n",
        );
        for Description { name, kind, help } in Self::default().descriptions() {
            let _ = writeln!(out, "| `{name}` | {kind} | {help} |");
        }
        out
    }
}

/// Converts a duration to whole milliseconds, saturating at `u64::MAX`.
pub fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests;
