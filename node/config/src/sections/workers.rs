//! `[workers]`: scheduling and throttling of background workers.

use std::time::Duration;

use glimpse_host::values;
use serde::{Deserialize, Serialize};

use crate::{
    PurgerConfig, RegistryAuditorConfig, Schedule, SiteReplicatorConfig, SnapshotterConfig,
    UpdaterConfig, Window,
};

/// `[workers]`: the settings common to all workers, and each worker's own section.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct WorkersConfig {
    /// Throttle factor: after a step that did work, a worker sleeps for this multiple of the step's duration.
    #[serde(rename = "throttle_factor", alias = "rest")]
    pub rest: u32,
    /// The most that is added to `throttle_factor` while clients keep the node busy.
    #[serde(rename = "load_throttle_factor", alias = "rest_under_load")]
    pub rest_under_load: u32,
    /// The longest that a worker sleeps after one step because of the throttle factors.
    #[serde(with = "values::duration")]
    #[serde(rename = "max_throttle_delay", alias = "max_rest")]
    pub max_rest: Duration,
    /// While clients saturate the CPUs, the workers together pause for up to this multiple of their compute time.
    #[serde(rename = "cpu_throttle_factor", alias = "break_under_load")]
    pub break_under_load: u32,
    /// Maximum length of a pause caused by `cpu_throttle_factor`.
    #[serde(with = "values::duration")]
    #[serde(rename = "max_cpu_throttle_delay", alias = "max_break")]
    pub max_break: Duration,
    /// Backoff after a failed step. It doubles with each consecutive failure.
    #[serde(with = "values::duration")]
    pub first_backoff: Duration,
    /// Maximum backoff after failed steps.
    #[serde(with = "values::duration")]
    pub max_backoff: Duration,
    /// Number of consecutive failures after which a worker quarantines a work item, that is, sets it aside for a while.
    pub quarantine_after: u32,
    /// How long a quarantined item waits before it is retried.
    #[serde(with = "values::duration")]
    pub quarantine: Duration,
    /// Maximum number of failing items that a worker tracks.
    pub max_failing: usize,
    /// Duration of the lease that gives one node a job that only one node of the cluster may run at a time.
    #[serde(with = "values::duration")]
    #[serde(rename = "singleton_lease", alias = "duty_lease")]
    pub duty_lease: Duration,
    /// How long a node must be down before other nodes replace its image copies and take over its background work.
    #[serde(with = "values::duration")]
    #[serde(rename = "node_down_timeout", alias = "absence")]
    pub absence: Duration,
    /// The `[workers.prefetcher]` section of the configuration: the worker that loads images into the cache ahead of
    /// use.
    pub prefetcher: PrefetcherConfig,
    /// The `[workers.cleaner]` section of the configuration: the worker that evicts unused images from the cache.
    pub cleaner: CleanerConfig,
    /// The `[workers.reaper]` section of the configuration: the worker that removes deleted images' data from the
    /// stores.
    pub reaper: ReaperConfig,
    /// The `[workers.registry_auditor]` section of the configuration: the worker that checks the registry for
    /// inconsistencies.
    pub registry_auditor: RegistryAuditorConfig,
    /// The `[workers.updater]` section of the configuration: the worker that reads image data to complete image
    /// records.
    pub updater: UpdaterConfig,
    /// The `[workers.purger]` section of the configuration: the worker that frees the reserved IDs of deleted images.
    pub purger: PurgerConfig,
    /// The `[workers.site_replicator]` section of the configuration: the worker that replicates images to other sites.
    pub site_replicator: SiteReplicatorConfig,
    /// The `[workers.store_auditor]` section of the configuration: the worker that verifies the image data in the
    /// stores.
    pub store_auditor: StoreAuditorConfig,
    /// The `[workers.replicator]` section of the configuration: the worker that maintains the copies of image data on
    /// the nodes.
    pub replicator: ReplicatorConfig,
    /// The `[workers.snapshotter]` section of the configuration: the worker that saves snapshots of the registry.
    pub snapshotter: SnapshotterConfig,
}

impl WorkersConfig {
    /// Returns how long a worker waits after a step that lasted `took`, to leave capacity for clients. `load` is the
    /// client load from 0 to 1. The delay is capped, so the worker always makes progress.
    pub fn throttle_delay(&self, took: Duration, load: f64) -> Duration {
        let times = f64::from(self.rest) + f64::from(self.rest_under_load) * load;
        let rest = Duration::try_from_secs_f64(took.as_secs_f64() * times);
        rest.map_or(self.max_rest, |rest| rest.min(self.max_rest))
    }
}

impl Default for WorkersConfig {
    fn default() -> Self {
        Self {
            rest: 0,
            rest_under_load: 20,
            max_rest: Duration::from_secs(5),
            break_under_load: 1000,
            max_break: Duration::from_millis(250),
            first_backoff: Duration::from_secs(1),
            max_backoff: Duration::from_secs(60),
            quarantine_after: 10,
            quarantine: Duration::from_secs(3600),
            max_failing: 4096,
            duty_lease: Duration::from_secs(30),
            absence: Duration::from_secs(600),
            prefetcher: PrefetcherConfig::default(),
            cleaner: CleanerConfig::default(),
            reaper: ReaperConfig::default(),
            registry_auditor: RegistryAuditorConfig::default(),
            updater: UpdaterConfig::default(),
            purger: PurgerConfig::default(),
            site_replicator: SiteReplicatorConfig::default(),
            store_auditor: StoreAuditorConfig::default(),
            replicator: ReplicatorConfig::default(),
            snapshotter: SnapshotterConfig::default(),
        }
    }
}

/// The `[workers.prefetcher]` section of the configuration: the worker that loads images into the cache ahead of use.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct PrefetcherConfig {
    /// Prefetch rate limit per node, in bytes per second. 0 means unlimited.
    #[serde(with = "values::size")]
    pub rate: u64,
    /// When prefetching is allowed.
    pub window: Window,
    /// Query strings for `GET /v2/images`. The matching images are pinned.
    pub pinned_sets: Vec<String>,
    /// When `pinned_sets` are evaluated, in addition to at startup.
    pub schedule: Schedule,
}

impl Default for PrefetcherConfig {
    fn default() -> Self {
        Self {
            rate: 0,
            window: Window::default(),
            pinned_sets: Vec::new(),
            schedule: "*/10 * * * *".to_owned().try_into().unwrap_or_default(),
        }
    }
}

/// The `[workers.cleaner]` section of the configuration: the worker that evicts unused images from the cache.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct CleanerConfig {
    /// When the cleaner scans the cache.
    pub schedule: Schedule,
    /// Unpinned images that have not been read for this long are evicted. 0 disables this.
    #[serde(with = "values::duration_or_zero")]
    #[serde(rename = "max_idle", alias = "max_unread")]
    pub max_unread: Duration,
}

impl Default for CleanerConfig {
    fn default() -> Self {
        Self {
            schedule: "@daily".to_owned().try_into().unwrap_or_default(),
            max_unread: Duration::ZERO,
        }
    }
}

/// The `[workers.reaper]` section of the configuration: the worker that removes deleted images' data from the stores.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct ReaperConfig {
    /// How long a deleted image's data is kept so that an admin can restore the image. With 0, it is removed
    /// immediately.
    #[serde(with = "values::duration_or_zero")]
    pub keep_deleted: Duration,
    /// How often the deletion queue is polled. A deletion on this node wakes the reaper immediately.
    #[serde(with = "values::duration")]
    pub interval: Duration,
    /// Number of deletion queue entries that the reaper reads from the registry at a time, and of removals per step.
    pub batch: usize,
    /// Maximum number of removals per second for each store's reaper. 0 means unlimited.
    pub removals_per_second: u32,
    /// Backoff after a failed removal. It doubles with each failure for the same object.
    #[serde(with = "values::duration")]
    pub first_backoff: Duration,
    /// Maximum backoff after failed removals.
    #[serde(with = "values::duration")]
    pub max_backoff: Duration,
    /// Maximum number of failed removals that the reaper tracks for retry. Once this is reached, a pass over the
    /// deletion queue ends after one more batch of failures, and the next pass continues behind those entries.
    pub max_failures: usize,
    /// How often the stores are scanned for orphaned objects.
    #[serde(with = "values::duration")]
    pub sweep_interval: Duration,
    /// How long an object must have been orphaned before it is removed.
    #[serde(with = "values::duration")]
    pub orphan_grace: Duration,
    /// Instead of deleting a completely written orphaned object, the reaper moves it to a quarantine location and keeps
    /// it there for this long. With 0, it is deleted at once.
    #[serde(with = "values::duration_or_zero")]
    pub orphan_quarantine: Duration,
    /// How long a storage server might still carry out a delete request that got no response. The object is not written
    /// again during this time, because the late delete would remove it.
    #[serde(with = "values::duration_or_zero")]
    pub late_delete_window: Duration,
    /// Maximum number of orphaned objects that the reaper remembers between store scans. The rest wait for a later
    /// scan.
    pub max_suspects: usize,
    /// Removing a store's orphans needs an operator's confirmation if there are more than this many and they also
    /// exceed `max_orphan_percent`.
    pub max_orphans: u64,
    /// Removing a store's orphans needs an operator's confirmation if they exceed this percentage of its objects and
    /// also exceed `max_orphans`.
    pub max_orphan_percent: u8,
    /// The reaper warns about deleted data that has been waiting for removal for this long.
    #[serde(with = "values::duration")]
    pub overdue: Duration,
}

impl Default for ReaperConfig {
    fn default() -> Self {
        Self {
            keep_deleted: Duration::ZERO,
            interval: Duration::from_secs(1),
            batch: 256,
            removals_per_second: 1000,
            first_backoff: Duration::from_secs(1),
            max_backoff: Duration::from_secs(600),
            max_failures: 16 << 10,
            sweep_interval: Duration::from_secs(3600),
            orphan_grace: Duration::from_secs(3600),
            orphan_quarantine: Duration::from_secs(7 * 86_400),
            late_delete_window: Duration::from_secs(15 * 60),
            max_suspects: 16 << 10,
            max_orphans: 10,
            max_orphan_percent: 10,
            overdue: Duration::from_secs(86_400),
        }
    }
}

/// The `[workers.store_auditor]` section of the configuration: the worker that verifies the image data in the stores.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct StoreAuditorConfig {
    /// Time between the starts of two verification passes. With 0, passes run only through `glimpse worker run`.
    #[serde(with = "values::duration_or_zero")]
    pub interval: Duration,
    /// Time between the starts of two passes that check only each copy's size. With 0, they run only through `glimpse
    /// worker run`.
    #[serde(with = "values::duration_or_zero")]
    pub scan_interval: Duration,
    /// Maximum number of size checks per second and node.
    pub scans_per_second: u32,
    /// When the auditor may read image data to verify it.
    pub window: Window,
    /// Read rate limit per node, in bytes per second.
    #[serde(with = "values::size")]
    pub rate: u64,
    /// Maximum number of reads (of up to `read_size` each) per second. This is the effective limit for small images.
    pub reads_per_second: u32,
    /// Bytes read per step.
    #[serde(with = "values::size")]
    #[serde(rename = "read_size", alias = "slice")]
    pub slice: u64,
    /// Delay before a defective copy is rechecked. The defect is confirmed only if it is still there.
    #[serde(with = "values::duration")]
    #[serde(rename = "recheck_delay", alias = "second_look")]
    pub second_look: Duration,
    /// How long a pass waits for an unavailable store before it skips that store's copies.
    #[serde(with = "values::duration_or_zero")]
    #[serde(rename = "outage_timeout", alias = "outage_patience")]
    pub outage_patience: Duration,
    /// How often the worker saves the progress of a pass and checks for due work.
    #[serde(with = "values::duration")]
    pub checkpoint_interval: Duration,
    /// Maximum number of defective copies that a node tracks, up to 1024. The pass pauses while this many are waiting
    /// for their recheck.
    pub max_findings: usize,
}

impl Default for StoreAuditorConfig {
    fn default() -> Self {
        Self {
            interval: Duration::from_secs(30 * 86_400),
            scan_interval: Duration::from_secs(86_400),
            scans_per_second: 100,
            window: Window::default(),
            rate: 32 << 20,
            reads_per_second: 20,
            slice: 8 << 20,
            second_look: Duration::from_secs(600),
            outage_patience: Duration::from_secs(3600),
            checkpoint_interval: Duration::from_secs(10),
            max_findings: 256,
        }
    }
}

/// The `[workers.replicator]` section of the configuration: the worker that maintains the copies of image data on the
/// nodes.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplicatorConfig {
    /// How often the replicator polls for changed records.
    #[serde(with = "values::duration")]
    pub poll: Duration,
    /// How often the replicator scans all records. It also scans them when a node comes or goes.
    #[serde(with = "values::duration")]
    pub interval: Duration,
    /// Rate limit per node for copying and verifying, in bytes per second.
    #[serde(with = "values::size")]
    pub rate: u64,
    /// The replicator postpones an image if copying it takes longer than its size divided by `min_rate`, plus this
    /// time.
    #[serde(with = "values::duration")]
    #[serde(rename = "timeout", alias = "patience")]
    pub patience: Duration,
    /// The slowest expected copy rate in bytes per second, excluding throttle delays.
    #[serde(with = "values::size")]
    pub min_rate: u64,
    /// Maximum number of copies processed per second. This is the effective limit for small images.
    pub copies_per_second: u32,
    /// Bytes copied per step.
    #[serde(with = "values::size")]
    #[serde(rename = "read_size", alias = "slice")]
    pub slice: u64,
    /// How long the spool, a local directory that holds an image's data during a repair, keeps that data afterwards. It
    /// guards against a storage server that carries out a timed-out delete late and so removes the repaired copy.
    #[serde(with = "values::duration_or_zero")]
    pub keep_spooled: Duration,
    /// When the replicator may run.
    pub window: Window,
    /// How often the progress of a pass is saved.
    #[serde(with = "values::duration")]
    pub checkpoint_interval: Duration,
}

impl Default for ReplicatorConfig {
    fn default() -> Self {
        Self {
            poll: Duration::from_secs(1),
            interval: Duration::from_secs(3600),
            rate: 100 << 20,
            patience: Duration::from_secs(120),
            min_rate: 1 << 20,
            copies_per_second: 50,
            keep_spooled: Duration::from_secs(3600),
            slice: 8 << 20,
            window: Window::default(),
            checkpoint_interval: Duration::from_secs(10),
        }
    }
}
