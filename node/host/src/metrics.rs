//! The list, with names and descriptions, of all of the node's metrics.
//!
//! Names have the form `<part>_<noun>_<unit>`, and counters end in `_total`. Events are counted where they happen,
//! through the public fields. Values that other components track themselves (the cache, the registry and the process)
//! are copied in by [`Metrics::observe`] on each scrape. A test checks that `docs/reference/metrics.md` matches
//! [`Metrics::document`].

mod disks;
mod labels;
mod observed;
mod recording;
mod registration;

use std::{fmt::Write as _, sync::Arc, time::Duration};

use glimpse_registry::cluster::FEATURES;
use prometheus_client::{
    encoding::text,
    metrics::{counter::Counter, family::Family, gauge::Gauge, histogram::Histogram},
    registry::Registry,
};

pub use self::disks::DiskLabel;
use self::labels::BuildInfoLabels;
pub use self::labels::{
    BuildLabel, CallLabels, DestinationLabel, OutcomeLabel, PeerLabel, ReasonLabel, RequestLabels,
    RouteLabel, StateLabel, StoreLabel, WorkerLabels,
};
pub use self::recording::RouteMetrics;
pub use self::registration::Description;
use self::registration::{NewMetric, metrics, register};
use crate::build;

metrics! {
    build_info: Family<BuildInfoLabels, Gauge> = "build_info",
        "Always 1, on nodes and edges. The labels give the version, the commit (empty if unknown) and the feature level";
    pub node_build: Family<BuildLabel, Gauge> = "node_build",
        "Always 1. The labels give the version, node name and Raft ID";
    pub node_start: Gauge = "node_start_seconds",
        "Start time of this process, in seconds since the Unix epoch";
    pub node_ready: Gauge = "node_ready",
        "1 if this node should receive requests, otherwise 0. /ready gives the reasons, such as a closed store or an \
         unwritable disk";
    #[doc(hidden)]
    pub node_faults: Family<Vec<(&'static str, String)>, Gauge> = "node_faults",
        "Current faults of this node, by kind: store, store_writes, registry, login, cpu, network, clock or other";
    pub config_stale: Gauge = "config_stale",
        "1 if the last configuration reload was rejected and the previous settings still apply";
    pub config_pending_restart: Gauge = "config_pending_restart",
        "Changed settings from the last reload that need a restart to take effect";
    pub process_cpu: Counter<f64> = "process_cpu_seconds_total",
        "CPU time used by the process";
    pub process_resident: Gauge = "process_resident_bytes",
        "Resident memory of the process, including the memory-mapped disk cache";
    pub process_anonymous: Gauge = "process_anonymous_bytes",
        "Resident memory that is not backed by a file, excluding the cache's memory tier";
    pub process_open_files: Gauge = "process_open_files",
        "Open file descriptors";
    pub process_lateness: Gauge = "process_lateness_milliseconds",
        "Latest scheduling delay: how long work waited for a CPU. New downloads wait above \
         limits.max_scheduling_delay";
    pub trace_exported_spans: Counter = "trace_exported_spans_total",
        "Spans that the OpenTelemetry collector has accepted";
    pub trace_dropped_spans: Counter = "trace_dropped_spans_total",
        "Spans dropped because the export queue was full or the export failed";
    pub disk_free: Family<DiskLabel, Gauge> = "disk_free_bytes",
        "Free space of each file system that holds the data directory or a file store";
    pub disk_size: Family<DiskLabel, Gauge> = "disk_size_bytes",
        "Size of each file system that holds the data directory or a file store";
    pub disk_reserved: Family<DiskLabel, Gauge> = "disk_reserved_bytes",
        "Free space that uploads leave unused: node.keep_free on the file system of a node's data directory, \
         otherwise 0";
    #[doc(hidden)]
    pub usage_used: Family<Vec<(&'static str, String)>, Gauge> = "usage_used_bytes",
        "Size of all copies in a store (with an empty node label), and in each node's part of it";
    #[doc(hidden)]
    pub usage_free: Family<Vec<(&'static str, String)>, Gauge> = "usage_free_bytes",
        "Space that uploads can still use in a file store, and in each node's part of it. Absent if unknown";
    #[doc(hidden)]
    pub usage_full: Family<Vec<(&'static str, String)>, Gauge> = "usage_full_timestamp_seconds",
        "When a store or a node's part of it is expected to be full. Absent if it is not growing, or if unknown";
    #[doc(hidden)]
    pub usage_project: Family<Vec<(&'static str, String)>, Gauge> = "usage_project_bytes",
        "Stored bytes of each of the 20 largest projects, as their quota counts them. Needs the admin token";
    pub log_dropped_lines: Counter = "log_dropped_lines_total",
        "Log lines dropped because the log reader was too slow or had exited, or the log file was not writable";

    pub policy_reloads: Counter = "policy_reloads_total",
        "Policy reloads, after a file change or on request";
    pub policy_reload_failures: Counter = "policy_reload_failures_total",
        "Policy reloads that failed because the changed files are unusable";
    pub policy_stale: Gauge = "policy_stale",
        "1 if the current policy files are unusable and the previous rules still apply";
    pub policy_remote_failures: Counter = "policy_remote_failures_total",
        "Remote policy checks that were denied because the server failed or timed out";

    pub http_connections: Gauge = "http_connections",
        "Open API connections";
    pub http_accepted_connections: Counter = "http_accepted_connections_total",
        "Accepted API connections";
    pub http_refused_connections: Counter = "http_refused_connections_total",
        "API connections that got 503 or were dropped because of limits.connections or limits.connections_per_peer";
    pub http_failed_connections: Counter = "http_failed_connections_total",
        "API connections that ended with an error: interrupted, timed out, too slow or not valid HTTP";
    pub http_panics: Counter = "http_panics_total",
        "Requests that got 500 because their handler panicked";
    pub http_last_panic: Gauge = "http_last_panic_seconds",
        "Time of the last handler panic, in seconds since the Unix epoch, or 0 if there was none";
    pub http_requests: Family<RequestLabels, Counter> = "http_requests_total",
        "Requests that got a response, by route template, method and status class";
    pub http_request_duration: Family<RouteLabel, Histogram> = "http_request_duration_seconds",
        "Time from receiving the request headers to sending the response headers, by route template";
    pub http_prepared_responses: Counter = "http_prepared_responses_total",
        "Shows and ranges that a connection repeated and that were served by a prepared read. http_requests_total \
         includes them";
    pub http_held: Gauge = "http_held_bytes",
        "Memory used by large JSON request bodies and responses (limits.json_memory)";
    pub http_refused_memory: Counter = "http_refused_memory_total",
        "Requests that got 503 because limits.json_memory had no space for their body or response";
    pub http_refused_turns: Counter = "http_refused_turns_total",
        "List and PATCH requests that got 503 after waiting for limits.queue_timeout";
    pub http_refused_creates: Counter = "http_refused_creates_total",
        "Image creation requests that got 429 because the project exceeded limits.create_rate";
    #[doc(hidden)]
    pub http_waiting_transfers: Family<ReasonLabel, Gauge> = "http_waiting_transfers",
        "Transfers that wait for their turn, by reason: upload_limit or download_limit (of the node or the project), \
         or overload (limits.max_scheduling_delay)";
    pub http_event_streams: Gauge = "http_event_streams",
        "Open event streams that notify edges of image changes (api.events.max_streams)";
    pub http_received_bytes: Counter = "http_received_bytes_total",
        "Bytes read from API connections, including headers";
    pub http_sent_bytes: Counter = "http_sent_bytes_total",
        "Bytes written to API connections, including headers";

    pub auth_cache_hits: Counter = "auth_cache_hits_total",
        "Token lookups served from the token cache";
    pub auth_cache_misses: Counter = "auth_cache_misses_total",
        "Token lookups that missed the token cache, and either called Keystone or waited for a running validation";
    pub auth_validations: Family<OutcomeLabel, Counter> = "auth_validations_total",
        "Token validations sent to Keystone, by outcome: valid, invalid or failed (timeout, unreachable or unusable \
         response)";
    pub auth_validation_duration: Histogram = "auth_validation_duration_seconds",
        "Duration of token validations sent to Keystone";
    pub auth_cached_tokens: Gauge = "auth_cached_tokens",
        "Valid tokens in the token cache";

    pub upload_transfers: Gauge = "upload_transfers",
        "Uploads in progress";
    pub upload_open: Gauge = "upload_open",
        "Unfinished resumable uploads, whether or not they are receiving data";
    pub upload_finished: Counter = "upload_finished_total",
        "Uploads that made an image active";
    pub upload_failed: Counter = "upload_failed_total",
        "Uploads with valid request headers that failed because the registry rejected them, or because of the data, \
         the store or the client";
    pub upload_refused: Family<ReasonLabel, Counter> = "upload_refused_total",
        "Uploads rejected by a limit of this node, by reason: slots (the queue for the concurrency limit is full, or \
         the node is stopping)";
    pub upload_bytes: Counter = "upload_bytes_total",
        "Bytes of image data from uploads that were received completely";
    pub download_transfers: Gauge = "download_transfers",
        "Downloads in progress";
    pub download_begun: Counter = "download_begun_total",
        "Downloads started, counted when the first chunk is available";
    pub download_refused: Family<ReasonLabel, Counter> = "download_refused_total",
        "Downloads that got 503, by reason: slots (the queue for the concurrency limit is full, or the node is \
         stopping), overload (the queue for limits.max_scheduling_delay is full), \
         unreadable (the first chunk could not be read), cache (no space for the first chunk) or manifest \
         (it is lost, and no store has the data to rebuild it)";
    pub download_left: Counter = "download_left_total",
        "Started downloads that the client aborted";
    pub download_broken: Counter = "download_broken_total",
        "Started downloads that the node aborted because the remaining data was unreadable or corrupt";
    pub download_bytes: Counter = "download_bytes_total",
        "Bytes of image data passed to client connections";

    pub task_running: Gauge = "task_running",
        "Tasks running on this node";
    pub task_ended: Family<OutcomeLabel, Counter> = "task_ended_total",
        "Tasks that ended on this node, by outcome: success, failure or cancelled";
    pub task_bytes: Counter = "task_bytes_total",
        "Bytes of image data that tasks wrote to staging and to stores";
    pub task_oldest: Gauge = "task_oldest_seconds",
        "Age of the oldest unfinished task, or 0 if there is none";

    pub cluster_certificate_expiry: Gauge = "cluster_certificate_expiry_seconds",
        "Expiry of this node's cluster certificate, in seconds since the Unix epoch, or 0 if it has none";

    pub cluster_voters: Gauge = "cluster_voters",
        "Voters in the cluster, or 0 on a node without a cluster or with a database backend";
    pub cluster_quorum_margin: Gauge = "cluster_quorum_margin",
        "Further voters that may fail before the quorum is lost. It is negative if this node reaches no quorum";
    pub cluster_peer_reachable: Family<PeerLabel, Gauge> = "cluster_peer_reachable",
        "1 if a peer answered this node's last probe, otherwise 0";
    pub cluster_peer_lag: Family<PeerLabel, Gauge> = "cluster_peer_lag_entries",
        "Committed log entries that a peer has not applied. The series is absent while that is unknown";
    pub cluster_peer_far_behind: Family<PeerLabel, Gauge> = "cluster_peer_far_behind",
        "1 if a peer has lacked a committed log entry for longer than cluster.timeout";
    pub cluster_peer_draining: Family<PeerLabel, Gauge> = "cluster_peer_draining",
        "1 if a peer is being drained";
    pub cluster_peer_feature_level: Family<PeerLabel, Gauge> = "cluster_peer_feature_level",
        "Registry feature level of a peer's version, or 0 if the peer has never been seen";

    pub registry_term: Gauge = "registry_term",
        "Current Raft term";
    pub registry_leader: Gauge = "registry_leader",
        "1 if this node is the Raft leader, otherwise 0";
    pub registry_committed: Gauge = "registry_committed_index",
        "Index of the last committed log entry";
    pub registry_applied: Gauge = "registry_applied_index",
        "Index of the last applied log entry";
    pub registry_durable: Gauge = "registry_durable_index",
        "Index of the last log entry whose changes to the tables survive a power failure";
    pub registry_first: Gauge = "registry_first_index",
        "Index of the oldest entry that is still in the log";
    pub registry_voter: Gauge = "registry_voter",
        "1 if this node is a voter, 0 if it is a learner";
    pub registry_waiting: Gauge = "registry_waiting_requests",
        "Proposals and reads that are waiting for Raft";
    pub registry_snapshots: Gauge = "registry_sent_snapshots",
        "Registry snapshots that this node is currently sending to other nodes";
    pub registry_syncs: Counter = "registry_log_syncs_total",
        "Fsyncs of the Raft log";
    pub registry_sync_time: Counter = "registry_log_sync_milliseconds_total",
        "Total time spent in fsyncs of the Raft log";
    pub registry_slowest_sync: Gauge = "registry_log_slowest_sync_milliseconds",
        "Duration of the slowest Raft log fsync in the last 10 to 20 seconds. Every write waits for an fsync";
    pub registry_clock_behind: Gauge = "registry_clock_behind_seconds",
        "How far this node's clock is behind the latest timestamp in the registry. Image timestamps do not advance \
         until it catches up";
    pub registry_torn_writes: Gauge = "registry_torn_writes",
        "Torn or corrupt writes found at the end of the Raft log whose saved files an operator has not yet removed. \
         See the warnings in /status";
    #[doc(hidden)]
    pub catalog_sync_age: Gauge = "catalog_sync_age_seconds",
        "Longest time for which an entry of the image catalog has had no successful sync, or 0 without a catalog";
    pub snapshot_age: Gauge = "snapshot_age_seconds",
        "Age of the newest scheduled snapshot that this node has verified. It is 0 if no snapshots are scheduled, and \
         the time since the Unix epoch if there is none yet";
    pub registry_images: Gauge = "registry_images",
        "Images in the registry";
    pub reaper_pending_deletes: Gauge = "reaper_pending_deletes",
        "Deleted images and failed uploads whose data is waiting for deletion. The count is capped at 10000";

    pub reaper_objects: Counter = "reaper_objects_total",
        "Objects of deleted images that the reaper removed from stores";
    pub reaper_uploads: Counter = "reaper_uploads_total",
        "Uploads that were rolled back because their process had died";
    pub reaper_orphans: Counter = "reaper_orphans_total",
        "Orphans (objects that belong to no image) that the reaper removed from stores";
    pub reaper_manifests: Counter = "reaper_manifests_total",
        "Manifests removed because no image refers to them any more";
    pub purger_unremembered_keys: Counter = "purger_unremembered_keys_total",
        "Encryption keys of deleted images that were left behind because their deletion could not be queued \
         (workers.purger.max_secrets)";
    pub purger_left_keys: Counter = "purger_left_keys_total",
        "Encryption keys of deleted images that were left behind because they may belong to another project, the key \
         manager refused, or the purger gave up";

    pub notifications_backlog: Family<DestinationLabel, Gauge> = "notifications_backlog",
        "Events that wait for delivery to a destination. Every node reports the same value";
    pub notifications_backlog_age: Family<DestinationLabel, Gauge> = "notifications_backlog_age_seconds",
        "Age of the oldest event that waits for delivery to a destination. Every node reports the same value";
    pub notifications_dropped: Family<DestinationLabel, Counter> = "notifications_dropped_total",
        "Events that a destination will never get because the backlog was full. Every node reports the same value";
    #[doc(hidden)]
    pub notifications_oversized: Family<DestinationLabel, Counter> = "notifications_oversized_total",
        "Events that this node has dropped because a destination refused their size";
    pub notifications_sent: Family<DestinationLabel, Counter> = "notifications_sent_total",
        "Events that this node has delivered to a destination";
    pub notifications_failures: Family<DestinationLabel, Counter> = "notifications_failures_total",
        "Failed attempts of this node to deliver events to a destination";

    pub worker_steps: Family<WorkerLabels, Counter> = "worker_steps_total",
        "Successful steps of a worker";
    pub worker_failures: Family<WorkerLabels, Counter> = "worker_failures_total",
        "Failed steps of a worker";
    pub worker_bytes: Family<WorkerLabels, Counter> = "worker_bytes_total",
        "Bytes that a worker has read or moved";
    pub worker_items: Family<WorkerLabels, Counter> = "worker_items_total",
        "Items that a worker has processed";
    pub worker_passes: Family<WorkerLabels, Counter> = "worker_passes_total",
        "Passes that a worker has completed";
    pub worker_found: Family<WorkerLabels, Counter> = "worker_found_total",
        "Problems and work items that a worker has found";
    pub worker_healed: Family<WorkerLabels, Counter> = "worker_healed_total",
        "Findings that a worker has resolved";
    pub worker_backlog: Family<WorkerLabels, Gauge> = "worker_backlog_items",
        "Items waiting for a worker";
    pub worker_backlog_age: Family<WorkerLabels, Gauge> = "worker_backlog_age_seconds",
        "How long the oldest item in a worker's backlog has waited";
    pub worker_quarantined: Family<WorkerLabels, Gauge> = "worker_quarantined_items",
        "Items that have failed workers.quarantine_after times in a row";
    pub worker_last_pass: Family<WorkerLabels, Gauge> = "worker_last_pass_timestamp_seconds",
        "Time at which a worker's last pass ended, in seconds since the Unix epoch, or 0 if none has";
    pub worker_dry_run: Family<WorkerLabels, Gauge> = "worker_dry_run",
        "1 if an operator has put the worker in dry-run mode";
    pub worker_paused: Family<WorkerLabels, Gauge> = "worker_paused",
        "1 if an operator has paused the worker";
    pub audit_bytes: Counter = "audit_bytes_total",
        "Bytes that the store auditor has read";
    pub audit_suspected: Gauge = "audit_suspected_copies",
        "Stored copies that failed one check and are waiting for their recheck";
    pub audit_defective: Gauge = "audit_defective_copies",
        "Stored copies that a recheck confirmed as missing, of the wrong size, corrupt or unreadable";
    pub images_lost: Gauge = "images_lost",
        "Images whose copies are all defective or on removed nodes";
    #[doc(hidden)]
    pub images_unavailable: Gauge = "images_unavailable",
        "Images that this node cannot download now, unless they are cached: each copy is defective, on an unreachable \
         node, or in a store that is unavailable or not configured";
    pub images_short: Gauge = "images_short_of_copies",
        "Images that have fewer healthy copies than required, excluding lost images";
    pub images_short_reachable: Gauge = "images_short_of_reachable_copies",
        "Images that have fewer healthy copies than required on the nodes that are reachable now, excluding lost \
         images. Unlike images_short_of_copies, it does not wait for workers.node_down_timeout";
    pub images_with_one_copy: Gauge = "images_with_one_copy",
        "Images that exist only on the disk of one node, in a cluster of several nodes";
    pub audit_unchecked: Gauge = "audit_unchecked_copies",
        "Copies that the last scrub pass skipped because their store stayed unavailable or is not configured";
    pub audit_last_pass: Gauge = "audit_last_pass_timestamp_seconds",
        "Time at which this node's last scrub pass ended, in seconds since the Unix epoch, or 0 if none has";

    pub cache_hits: Counter = "cache_hits_total",
        "Chunks found in the cache";
    pub cache_misses: Counter = "cache_misses_total",
        "Chunks that were not in the cache and had to be fetched";
    pub cache_shared_fills: Counter = "cache_shared_fills_total",
        "Reads that waited for a chunk that another reader was already fetching";
    pub cache_fill: Counter = "cache_fill_bytes_total",
        "Bytes fetched into the cache";
    pub cache_from_nodes: Counter = "cache_from_nodes_bytes_total",
        "Bytes fetched into the cache from other nodes, which had them cached or read them for the whole cluster";
    pub cache_to_nodes: Counter = "cache_to_nodes_bytes_total",
        "Bytes of chunks sent to other nodes";
    pub cache_checks: Counter = "cache_checks_total",
        "Cached chunks that were verified against their digest again";
    pub cache_audits: Counter = "cache_audits_total",
        "Cached chunks that were verified in the background, without being read by a client";
    pub cache_audit_walk: Gauge = "cache_audit_walk_seconds",
        "Time to verify all cached chunks in memory: the last pass, or the current one if it has already taken \
         longer. It exceeds cache.audit_interval if cache.audit_rate is too low";
    pub cache_unsaved_reads_age: Gauge = "cache_unsaved_reads_age_seconds",
        "Age of the oldest unsaved hit count or access time. It exceeds cache.stats_save_interval if the data \
         directory is not writable";
    pub cache_corrupt_slots: Counter = "cache_corrupt_slots_total",
        "Cache slots whose data did not match its digest. Once detected, the data is not served and is fetched again";
    pub cache_stale_slots: Counter = "cache_stale_slots_total",
        "Cache slots that did not contain the indexed chunk after a crash. The data is never served and is fetched \
         again";
    pub cache_corrupt_sources: Counter = "cache_corrupt_sources_total",
        "Chunks from a store that did not match their digest. They are never served";
    pub cache_failed_sources: Counter = "cache_failed_sources_total",
        "Chunk reads that no store could serve because the object is missing, truncated or unreachable";
    pub cache_unpooled: Counter = "cache_unpooled_total",
        "Chunks served from cache.overflow_memory because neither cache tier had a slot for them";
    pub cache_unwritten: Counter = "cache_unwritten_total",
        "Chunks kept only in memory because the disk tier could not store them";
    pub cache_failed_writes: Counter = "cache_failed_writes_total",
        "Failed writes of chunks or of the index to the cache disk. The affected chunks are still served";
    pub cache_pool_lost: Gauge = "cache_pool_lost",
        "1 if the disk tier is lost or not writable; see the warnings in /status. Chunks are then cached only in \
         memory and in disk tier files that are still open. A disk tier that was lost at startup needs a restart";
    pub cache_refused_unpooled: Counter = "cache_refused_unpooled_total",
        "Chunks that got neither a cache slot nor space in cache.overflow_memory";
    pub cache_refused_growth: Counter = "cache_refused_growth_total",
        "Times that the disk tier could not grow because the disk had no free space beyond cache.keep_free";
    pub cache_busy_slots: Counter = "cache_busy_slots_total",
        "Cache slots that could not be reused because their data was still being sent to a client";
    pub cache_evictions: Counter = "cache_evictions_total",
        "Disk tier slots whose chunk was evicted to make room for another";
    pub cache_prefetched_images: Counter = "cache_prefetched_images_total",
        "Prefetched images that are now in the cache or on one of this node's disks";
    pub cache_prefetch_failures: Counter = "cache_prefetch_failures_total",
        "Images whose prefetch was abandoned";
    pub store_read_places: Family<StoreLabel, Gauge> = "store_read_places",
        "Current limit on concurrent chunk reads from a store: cache.max_fills, or less while the store is slow or \
         failing";
    pub store_reads: Family<StoreLabel, Gauge> = "store_reads",
        "Chunk reads from a store that are in progress";
    pub store_up: Family<StoreLabel, Gauge> = "store_up",
        "1 if a store's server passed its last health probe, 0 if it did not respond or rejected the probe";
    pub store_calls: Family<CallLabels, Counter> = "store_calls_total",
        "Calls to a store, by operation: stat, get (open a range), read (one piece of it), put (start an object), \
         write (one piece of it), delete or list";
    pub store_failures: Family<CallLabels, Counter> = "store_failures_total",
        "Calls to a store that failed after all retries";
    pub store_seconds: Family<CallLabels, Counter<f64>> = "store_call_seconds_total",
        "Total time spent in calls to a store";
    pub store_bytes: Family<CallLabels, Counter> = "store_bytes_total",
        "Bytes of image data read from and written to a store";
    pub cache_used_slots: Gauge = "cache_used_slots",
        "Used slots in the disk tier";
    pub cache_slots: Gauge = "cache_slots",
        "Total slots in the disk tier";
    pub cache_aside_slots: Gauge = "cache_aside_slots",
        "Disk tier slots that are out of use until the next restart because their data became corrupt. At most one \
         slot in 64 is set aside";
    pub cache_behind: Gauge = "cache_behind_chunks",
        "Chunks in the memory tier that are waiting to be written to the disk tier";
    pub cache_used_memory_slots: Gauge = "cache_used_memory_slots",
        "Used slots in the memory tier";
    pub cache_memory_slots: Gauge = "cache_memory_slots",
        "Total slots in the memory tier";

    pub delta_reused: Counter = "delta_reused_bytes_total",
        "Bytes of received chunks that were copied from a base image instead of being transferred, before compression";
    pub delta_fallbacks: Counter = "delta_fallbacks_total",
        "Received chunks that could not be rebuilt from their block delta, and are transferred whole instead";

    pub edge_offline: Gauge = "edge_offline",
        "1 while no upstream address is reachable";
    pub edge_link: Counter = "edge_link_bytes_total",
        "Response bytes received from the upstream";
    pub edge_served: Counter = "edge_served_bytes_total",
        "Bytes of image data that this edge served itself, excluding proxied requests";
    pub edge_hit: Counter = "edge_hit_bytes_total",
        "Bytes of served image data that were already cached when requested";
    pub edge_from_site: Counter = "edge_from_site_bytes_total",
        "Bytes of chunks received from other edges of the site or of the sharing group";
    pub edge_site_certificate_expiry: Gauge = "edge_site_certificate_expiry_seconds",
        "Expiry of this edge's site certificate, in seconds since the Unix epoch, or 0 if it has none";
    pub edge_site_revoked: Gauge = "edge_site_revoked_certificates",
        "Revoked site certificates that this edge knows and rejects";
    pub edge_to_site: Counter = "edge_to_site_bytes_total",
        "Bytes of chunks sent to other edges of the site or of the sharing group";
    pub edge_peers: Gauge = "edge_site_peers",
        "Other edges of the site that are reachable";
    pub edge_rights: Gauge = "edge_rights",
        "Cached authorizations, each for one caller and one image";
    pub edge_right_bound: Gauge = "edge_right_bound_seconds",
        "Current maximum delay before a revocation takes effect: edge.authorization_ttl, or edge.offline_grace while \
         offline";
    pub edge_right_questions: Counter = "edge_right_questions_total",
        "Authorization checks sent to the upstream for image downloads";
    pub edge_invalidations: Counter = "edge_invalidations_total",
        "Image change events received from a Glimpse upstream";
    pub edge_mismatches: Counter = "edge_mismatches_total",
        "Images evicted because their data did not match their hash";
    pub nbd_connections: Gauge = "nbd_connections",
        "Open connections to the `[[edge.nbd]]` listeners";
    pub nbd_refused_connections: Counter = "nbd_refused_connections_total",
        "NBD connections closed immediately because of `edge.nbd_limits.connections`";
    pub nbd_requests: Counter = "nbd_requests_total",
        "Requests from NBD clients";
    pub nbd_errors: Counter = "nbd_errors_total",
        "NBD requests that got an error response";
    pub nova_images: Family<StateLabel, Gauge> = "edge_nova_images",
        "Images of `[edge.nova]` by state: lazy, filling, complete, seeding, seeded, waiting, withdrawn, foreign, \
         skipped or failed";
    pub nova_disk: Gauge = "edge_nova_disk_bytes",
        "Disk space of the edge's files in Nova's instances directory, which counts against edge.nova.budget";
    pub nova_mounted: Gauge = "edge_nova_mounted",
        "1 while the mount for lazy images is running";
    pub nova_problems: Gauge = "edge_nova_problems",
        "Problems that keep the edge from offering images to Nova. `glimpse doctor` lists them";
    pub nova_updates: Counter = "edge_nova_updates_total",
        "Times that the edge has compared Nova's image cache with the selected images";
    pub nova_boots: Counter = "edge_nova_boots_total",
        "Boots from lazy images. Boots of one image within two minutes count as one";
    pub nova_read_wait: Counter<f64> = "edge_nova_read_wait_seconds_total",
        "Time that reads of lazy images waited for the edge";
    #[doc(hidden)]
    pub nova_longest_read_wait: Gauge = "edge_nova_longest_read_wait_seconds",
        "How long the oldest waiting read of a lazy image has waited for this edge";
    #[doc(hidden)]
    pub nova_affected_instances: Family<Vec<(&'static str, String)>, Gauge> = "edge_nova_affected_instances",
        "1 for each Nova instance (server) whose lazy image the edge cannot supply, by state: waiting, refused or lost";
    pub nova_read_wait_bytes: Counter = "edge_nova_read_wait_bytes_total",
        "Bytes of the chunks that reads of lazy images waited for";
}

/// The label values of `auth_validations`. Their series are exported as 0 from startup, as are those of the other label
/// lists here.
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
        let build = BuildInfoLabels {
            version: build::VERSION,
            commit: build::commit().unwrap_or_default(),
            feature_level: FEATURES,
        };
        metrics.build_info.get_or_create(&build).set(1);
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
        metrics.set_waiting_transfers(0, 0, 0);
        for state in ["waiting", "refused", "lost"] {
            let labels = vec![("state", state.to_owned())];
            drop(metrics.nova_affected_instances.get_or_create(&labels));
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
             The admin listener (`admin.listen`) serves these metrics at `/metrics`, in OpenMetrics text format.\n\
             [monitoring.md](../monitoring.md) describes the alerts and dashboards.\n\n\
             This page is generated. Do not edit it by hand.\n\n\
             | Name | Type | Meaning |\n| --- | --- | --- |\n",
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
