//! `[workers]`: the pace of background work.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{PurgerConfig, RegistryAuditorConfig, UpdaterConfig};
use crate::config::{Schedule, SiteReplicatorConfig, Window, values};

/// `[workers]`: the pace of background work.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct WorkersConfig {
    /// After a busy step a worker rests for so many times as long as the step took,
    pub rest: u32,
    /// and up to so many times more while clients keep the node busy.
    pub rest_under_load: u32,
    /// Longest rest.
    #[serde(with = "values::duration")]
    pub max_rest: Duration,
    /// While clients use up the processors, all workers together wait up to so many times as long as they compute.
    pub break_under_load: u32,
    /// Longest such wait.
    #[serde(with = "values::duration")]
    pub max_break: Duration,
    /// Pause after a failed step; doubled for each failure in a row,
    #[serde(with = "values::duration")]
    pub first_backoff: Duration,
    /// up to this.
    #[serde(with = "values::duration")]
    pub max_backoff: Duration,
    /// An item that has failed so often in a row is in quarantine:
    pub quarantine_after: u32,
    /// it is tried again only after so long.
    #[serde(with = "values::duration")]
    pub quarantine: Duration,
    /// Failing items that a worker remembers at most.
    pub max_failing: usize,
    /// How long a node of a cluster has what one does for all, without renewing it.
    #[serde(with = "values::duration")]
    pub duty_lease: Duration,
    /// Others take over the copies and the work of a node that has been away for so long.
    #[serde(with = "values::duration")]
    pub absence: Duration,
    /// `[workers.prefetcher]`
    pub prefetcher: PrefetcherConfig,
    /// `[workers.cleaner]`
    pub cleaner: CleanerConfig,
    /// `[workers.reaper]`
    pub reaper: ReaperConfig,
    /// `[workers.registry_auditor]`
    pub registry_auditor: RegistryAuditorConfig,
    /// `[workers.updater]`
    pub updater: UpdaterConfig,
    /// `[workers.purger]`
    pub purger: PurgerConfig,
    /// `[workers.site_replicator]`
    pub site_replicator: SiteReplicatorConfig,
    /// `[workers.store_auditor]`
    pub store_auditor: StoreAuditorConfig,
    /// `[workers.replicator]`
    pub replicator: ReplicatorConfig,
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
        }
    }
}

/// `[workers.prefetcher]`
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct PrefetcherConfig {
    /// Bytes that a node fetches in a second at most; 0: no bound.
    #[serde(with = "values::size")]
    pub rate: u64,
    /// When it fetches.
    pub window: Window,
    /// Query strings of `GET /v2/images`; the images that they find are pinned.
    pub pinned_sets: Vec<String>,
    /// When they are looked up, besides at the start.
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

/// `[workers.cleaner]`
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct CleanerConfig {
    /// When it looks through the cache.
    pub schedule: Schedule,
    /// It drops images that nobody has read for so long, unless they are pinned; 0s: none.
    #[serde(with = "values::duration_or_zero")]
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

/// `[workers.reaper]`
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct ReaperConfig {
    /// Data of a deleted image stays for so long, in which an admin can bring the image back; 0: none does.
    #[serde(with = "values::duration_or_zero")]
    pub keep_deleted: Duration,
    /// The queue is looked at so often, and at once when something was deleted here.
    #[serde(with = "values::duration")]
    pub interval: Duration,
    /// Rows taken from the registry at once, and removals in one step.
    pub batch: usize,
    /// Those of each store's reaper at most; 0: no bound.
    pub removals_per_second: u32,
    /// Pause after a failed removal; doubled for each failure of the same object,
    #[serde(with = "values::duration")]
    pub first_backoff: Duration,
    /// up to this.
    #[serde(with = "values::duration")]
    pub max_backoff: Duration,
    /// Failed removals remembered at most; past it a pass ends after a batch of further failures,
    /// and the next one goes on behind them.
    pub max_failures: usize,
    /// The stores are searched for orphans so often.
    #[serde(with = "values::duration")]
    pub sweep_interval: Duration,
    /// An orphan must have been one for so long.
    #[serde(with = "values::duration")]
    pub orphan_grace: Duration,
    /// How long a complete object that no record names is kept after it has left its image's key; 0: it is deleted.
    #[serde(with = "values::duration_or_zero")]
    pub orphan_quarantine: Duration,
    /// How long a server may still carry out a delete that it did not answer. Nothing is written under that key meanwhile.
    #[serde(with = "values::duration_or_zero")]
    pub late_delete_window: Duration,
    /// Orphans remembered between sweeps at most; the rest wait for a later sweep.
    pub max_suspects: usize,
    /// No orphan of a store is removed without an operator's word while there are more than so many,
    pub max_orphans: u64,
    /// and more than so many of a hundred of its objects.
    pub max_orphan_percent: u8,
    /// It warns of deleted data that has waited so long for its removal.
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

/// `[workers.store_auditor]`
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct StoreAuditorConfig {
    /// A pass begins so long after the one before began; 0s: only by `glimpse worker run`.
    #[serde(with = "values::duration_or_zero")]
    pub interval: Duration,
    /// The same for passes that only ask for each copy's size.
    #[serde(with = "values::duration_or_zero")]
    pub scan_interval: Duration,
    /// Sizes that a node asks for in a second at most.
    pub scans_per_second: u32,
    /// Passes go on only then.
    pub window: Window,
    /// Bytes that a node reads in a second at most.
    #[serde(with = "values::size")]
    pub rate: u64,
    /// Slices that it reads in a second at most: the bound for small images.
    pub reads_per_second: u32,
    /// Bytes that are read in one go.
    #[serde(with = "values::size")]
    pub slice: u64,
    /// A defect is confirmed when it is seen again after so long.
    #[serde(with = "values::duration")]
    pub second_look: Duration,
    /// A pass waits so long for a store that is away; then it leaves its copies unchecked.
    #[serde(with = "values::duration_or_zero")]
    pub outage_patience: Duration,
    /// So often it is kept how far a pass is, and looked whether something is due.
    #[serde(with = "values::duration")]
    pub checkpoint_interval: Duration,
    /// Defective copies that a node remembers, 1024 at most; while so many wait for their second look, so does the pass.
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

/// `[workers.replicator]`
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplicatorConfig {
    /// It looks so often for records that have changed,
    #[serde(with = "values::duration")]
    pub poll: Duration,
    /// and so often at all of them; also when a node comes or goes.
    #[serde(with = "values::duration")]
    pub interval: Duration,
    /// Bytes that a node copies or verifies in a second at most.
    #[serde(with = "values::size")]
    pub rate: u64,
    /// It puts an image off that takes so much longer
    #[serde(with = "values::duration")]
    pub patience: Duration,
    /// than at so many bytes in a second, its own rests not counted.
    #[serde(with = "values::size")]
    pub min_rate: u64,
    /// Copies that it sees to in a second at most: the bound for small images.
    pub copies_per_second: u32,
    /// Bytes that are moved in one go.
    #[serde(with = "values::size")]
    pub slice: u64,
    /// An image that was saved in the spool stays there so long after its copies were put right.
    #[serde(with = "values::duration_or_zero")]
    pub keep_spooled: Duration,
    /// It works only then.
    pub window: Window,
    /// So often it is kept how far a pass is.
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
