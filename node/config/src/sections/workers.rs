//! `[workers]`: scheduling and throttling of background workers.

use std::time::Duration;

use glimpse_base::values;

use crate::{
    PurgerConfig, RegistryAuditorConfig, Schedule, SiteReplicatorConfig, SnapshotterConfig,
    UpdaterConfig, Window,
};

glimpse_base::section! {
    /// The `[workers]` section of the configuration.
    pub struct WorkersConfig {
        /// Workers sleep for this multiple of each working step's duration. Raise it if other services share the
        /// stores.
        pub throttle_factor: u32 = 0;
        /// Maximum addition to `throttle_factor` under client load. One running request adds half.
        pub load_throttle_factor: u32 = 20;
        /// Maximum sleep after a step.
        pub max_throttle_delay: Duration = Duration::from_secs(5), with "values::duration";
        /// While clients saturate the CPUs, workers together pause for this multiple of their compute time: a quarter
        /// at 50% use, a hundredth at 10%. Lower values favor repairs over clients.
        pub cpu_throttle_factor: u32 = 1000;
        /// Longest pause from `cpu_throttle_factor`.
        pub max_cpu_throttle_delay: Duration = Duration::from_millis(250), with "values::duration";
        /// Backoff after a failed step, doubling with each consecutive failure.
        pub first_backoff: Duration = Duration::from_secs(1), with "values::duration";
        /// Maximum backoff after failed steps.
        pub max_backoff: Duration = Duration::from_secs(60), with "values::duration";
        /// Consecutive failures after which an item is quarantined.
        pub quarantine_after: u32 = 10 => min(1);
        /// Delay before a quarantined item is retried. `glimpse worker run` skips it.
        pub quarantine: Duration = Duration::from_secs(3600), with "values::duration";
        /// Maximum failing items that a worker tracks.
        pub max_failing: usize = 4096 => min(1);
        /// Time until another node takes over cluster-wide work, such as the reaper's. Clocks may differ by a quarter
        /// of it.
        pub singleton_lease: Duration = Duration::from_secs(30), with "values::duration";
        /// Downtime after which others take over a node's copies and work.
        pub node_down_timeout: Duration = Duration::from_secs(600), with "values::duration";
        /// Fetches queued and pinned images into the cache. See docs/stores.md.
        pub prefetcher: PrefetcherConfig => table;
        /// Cleans and prunes the cache, which keeps to its size regardless. See docs/stores.md.
        pub cleaner: CleanerConfig => table;
        /// Deletes the data of deleted images and failed uploads, and orphans (objects without an image). See
        /// docs/reference/copies.md.
        pub reaper: ReaperConfig => table;
        /// Finds inconsistencies in the registry, and repairs indexes and counters.
        pub registry_auditor: RegistryAuditorConfig => table;
        /// Adds missing hashes, manifests and store IDs to image records.
        pub updater: UpdaterConfig => table;
        /// Deletes the encryption keys of deleted images, and optionally frees their IDs.
        pub purger: PurgerConfig => table;
        /// Copies images to `[[sites]]`. See docs/reference/sites.md.
        pub site_replicator: SiteReplicatorConfig => table;
        /// Reads and verifies every stored copy. Check what your provider charges for reads. See
        /// docs/reference/copies.md.
        pub store_auditor: StoreAuditorConfig => table;
        /// Repairs defective copies and applies `[[placement]]`. See docs/reference/copies.md.
        pub replicator: ReplicatorConfig => table;
        /// Saves scheduled snapshots of the metadata. See docs/backup.md.
        pub snapshotter: SnapshotterConfig => table;
    }
}

impl WorkersConfig {
    /// Returns how long a worker waits after a step that lasted `took`, to leave capacity for clients. `load` is the
    /// client load from 0 to 1. The delay is capped, so the worker always makes progress.
    pub fn throttle_delay(&self, took: Duration, load: f64) -> Duration {
        let times = f64::from(self.throttle_factor) + f64::from(self.load_throttle_factor) * load;
        let delay = Duration::try_from_secs_f64(took.as_secs_f64() * times);
        delay.map_or(self.max_throttle_delay, |delay| {
            delay.min(self.max_throttle_delay)
        })
    }
}

glimpse_base::section! {
    /// The `[workers.prefetcher]` section of the configuration.
    pub struct PrefetcherConfig {
        /// Maximum bytes per second and node. 0 means unlimited.
        pub rate: u64 = 0, with "values::size";
        /// When prefetching is allowed (cron, UTC), such as `* 22-23,0-5 * * *`. Empty means always.
        pub window: Window;
        /// `GET /v2/images` queries whose results are pinned, such as `visibility=public&tag=golden`. One without
        /// `visibility`, `owner` or `id` selects only public images.
        pub pinned_sets: Vec<String>;
        /// When `pinned_sets` are evaluated after startup (cron, UTC). Empty leaves it to `glimpse worker run`.
        pub schedule: Schedule = "*/10 * * * *".to_owned().try_into().unwrap_or_default();
    }
}

glimpse_base::section! {
    /// The `[workers.cleaner]` section of the configuration.
    pub struct CleanerConfig {
        /// When the cleaner runs (cron, UTC). Empty leaves it to `glimpse worker run`.
        pub schedule: Schedule = "@daily".to_owned().try_into().unwrap_or_default();
        /// Evict unpinned images unread for this long. "0s" disables it.
        pub max_idle: Duration = Duration::ZERO, with "values::duration_or_zero";
    }
}

glimpse_base::section! {
    /// The `[workers.reaper]` section of the configuration.
    pub struct ReaperConfig {
        /// How long an admin can restore a deleted active image (`POST /v2/images/{id}/actions/restore`). Its data
        /// counts against no quota. `api.hold_ttl` can keep data longer.
        pub keep_deleted: Duration = Duration::ZERO, with "values::duration_or_zero" => common;
        /// How often the deletion queue is polled. Local deletions wake the reaper immediately.
        pub interval: Duration = Duration::from_secs(1), with "values::duration";
        /// Queue entries per read, and deletions per step.
        pub batch: usize = 256 => min(1);
        /// Maximum deletions per second and store. 0 means unlimited.
        pub removals_per_second: u32 = 1000;
        /// Backoff after a failed deletion, doubling per object.
        pub first_backoff: Duration = Duration::from_secs(1), with "values::duration";
        /// Maximum backoff after failed deletions.
        pub max_backoff: Duration = Duration::from_secs(600), with "values::duration";
        /// Maximum tracked failures. After one more batch of them a pass ends, and the next continues there.
        pub max_failures: usize = 16 << 10 => min(1);
        /// How often the stores are scanned for orphans.
        pub sweep_interval: Duration = Duration::from_secs(3600), with "values::duration";
        /// How long an object must be orphaned before deletion.
        pub orphan_grace: Duration = Duration::from_secs(3600), with "values::duration";
        /// How long, from that day's end (UTC), a store keeps a complete object whose image has no data.
        /// It may be an upload's only copy, so by default it stays until its image is deleted. "0s" deletes it at once.
        /// Unrelated to `workers.quarantine`.
        pub orphan_quarantine: Duration = Duration::from_secs(36_500 * 86_400), with "values::duration_or_zero";
        /// How long an image gets no new object in a remote store after an unanswered delete, which may still happen
        /// (on S3, for 15 minutes). "0s" disables it.
        pub late_delete_window: Duration = Duration::from_secs(15 * 60), with "values::duration_or_zero";
        /// Maximum tracked suspected orphans, and manifests examined per scan. The next scan continues there.
        pub max_suspects: usize = 16 << 10 => min(1);
        /// If a store's orphans exceed this and `max_orphan_percent`, deleting needs `glimpse worker confirm reaper`.
        pub max_orphans: u64 = 10;
        /// Percentage of a store's objects; see `max_orphans`. 100 never needs confirmation.
        pub max_orphan_percent: u8 = 10 => max(100);
        /// Warn about data that has awaited deletion this long.
        pub overdue: Duration = Duration::from_secs(86_400), with "values::duration";
    }
}

glimpse_base::section! {
    /// The `[workers.store_auditor]` section of the configuration.
    pub struct StoreAuditorConfig {
        /// Time between the starts of passes. "0s" leaves them to `glimpse worker run`.
        pub interval: Duration = Duration::from_secs(30 * 86_400), with "values::duration_or_zero" => common;
        /// Like `interval`, for passes that check only sizes (the worker store-scanner).
        pub scan_interval: Duration = Duration::from_secs(86_400), with "values::duration_or_zero";
        /// Maximum size checks per second on each node.
        pub scans_per_second: u32 = 100 => min(1);
        /// When passes that read data may run (cron, UTC). Empty means always.
        pub window: Window;
        /// Maximum bytes per second and node.
        pub rate: u64 = 32 << 20, with "values::size" => min_size(1 << 20);
        /// Maximum reads per second, which limits small images.
        pub reads_per_second: u32 = 20 => min(1);
        /// Data per read.
        pub read_size: u64 = 8 << 20, with "values::size" => min_size(1 << 20);
        /// Delay before the recheck that confirms a defect.
        pub recheck_delay: Duration = Duration::from_secs(600), with "values::duration";
        /// How long a pass waits for an unavailable store before skipping it.
        pub outage_timeout: Duration = Duration::from_secs(3600), with "values::duration_or_zero";
        /// How often progress is saved and due work is checked.
        pub checkpoint_interval: Duration = Duration::from_secs(10), with "values::duration";
        /// Maximum defects tracked per node, up to 1024. The pass pauses while this many await a recheck.
        pub max_findings: usize = 256;
    }
}

glimpse_base::section! {
    /// The `[workers.replicator]` section of the configuration.
    pub struct ReplicatorConfig {
        /// How often the replicator polls for changed records.
        pub poll: Duration = Duration::from_secs(1), with "values::duration";
        /// How often all records are scanned, besides when a node comes or goes.
        pub interval: Duration = Duration::from_secs(3600), with "values::duration";
        /// Maximum bytes per second and node for copying and verifying.
        pub rate: u64 = 100 << 20, with "values::size" => min_size(1 << 20);
        /// An image is postponed if copying takes this much longer than at `min_rate`.
        pub timeout: Duration = Duration::from_secs(120), with "values::duration";
        /// Slowest expected bytes per second, excluding throttling.
        pub min_rate: u64 = 1 << 20, with "values::size" => min_size(1);
        /// Maximum copies per second, which limits small images.
        pub copies_per_second: u32 = 50 => min(1);
        /// Data copied per step.
        pub read_size: u64 = 8 << 20, with "values::size" => min_size(1 << 20);
        /// How long a repaired image stays in the local spool, in case a server executes a timed-out delete late.
        pub keep_spooled: Duration = Duration::from_secs(3600), with "values::duration_or_zero";
        /// When the replicator may run, including for repairs (cron, UTC). Empty means always.
        pub window: Window;
        /// How often progress is saved.
        pub checkpoint_interval: Duration = Duration::from_secs(10), with "values::duration";
    }
}
