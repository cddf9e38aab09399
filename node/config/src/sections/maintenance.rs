//! `[workers.registry_auditor]`, `[workers.updater]`, `[workers.purger]` and `[workers.snapshotter]`: the workers that
//! maintain and back up registry records.

use std::{collections::BTreeSet, path::PathBuf, time::Duration};

use glimpse_host::values;
use glimpse_registry::audit::Terms;
use serde::{Deserialize, Serialize};

use crate::Schedule;

const DAY: Duration = Duration::from_secs(86_400);

/// The `[workers.registry_auditor]` section of the configuration: the worker that checks the registry for
/// inconsistencies.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct RegistryAuditorConfig {
    /// Delay between the end of one scan and the start of the next. With 0, scans run only through `glimpse worker
    /// run`.
    #[serde(with = "values::duration_or_zero")]
    pub interval: Duration,
    /// Delay before an inconsistency is rechecked. It is confirmed only if it is still there.
    #[serde(with = "values::duration")]
    #[serde(rename = "recheck_delay", alias = "second_look")]
    pub second_look: Duration,
    /// Number of rows checked per step.
    #[serde(rename = "batch", alias = "slice")]
    pub slice: usize,
    /// Maximum number of rows checked per second. 0 means unlimited.
    pub rows_per_second: u32,
    /// A scan that is held up for this long releases its point-in-time view of the registry and continues on a newer
    /// one.
    #[serde(with = "values::duration")]
    #[serde(rename = "max_view_age", alias = "max_hold")]
    pub max_hold: Duration,
    /// How often the progress of a scan is saved.
    #[serde(with = "values::duration")]
    pub checkpoint_interval: Duration,
    /// Maximum number of inconsistencies recorded per kind of repair. Later scans find the rest.
    pub max_findings: usize,
    /// Maximum number of image owners whose storage usage the audit adds up at the same time.
    pub max_owners: usize,
    /// The auditor does not repair the recorded storage usage of an owner with more images than this, because all
    /// registry writes wait while it recounts the images.
    pub max_recount: u64,
}

impl Default for RegistryAuditorConfig {
    fn default() -> Self {
        Self {
            interval: DAY,
            second_look: Duration::from_secs(600),
            slice: 128,
            rows_per_second: 50_000,
            max_hold: Duration::from_secs(600),
            checkpoint_interval: Duration::from_secs(10),
            max_findings: 256,
            max_owners: 64 << 10,
            max_recount: 10_000,
        }
    }
}

impl RegistryAuditorConfig {
    /// Builds the parameters for an audit by `node`, which has the given stores.
    pub fn terms(&self, node: u64, stores: BTreeSet<String>) -> Terms {
        Terms {
            node,
            stores,
            max_flaws: self.max_findings,
            max_owners: self.max_owners,
            max_recount: self.max_recount,
        }
    }
}

/// The `[workers.updater]` section of the configuration: the worker that brings image records up to date.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct UpdaterConfig {
    /// Delay between the end of one pass over the images and the start of the next. With 0, passes run only through
    /// `glimpse worker run`.
    #[serde(with = "values::duration_or_zero")]
    pub interval: Duration,
    /// An image's data is read only if its record has been unchanged for this long.
    #[serde(with = "values::duration_or_zero")]
    pub min_age: Duration,
    /// Read rate limit in bytes per second. 0 means unlimited.
    #[serde(with = "values::size")]
    pub rate: u64,
    /// Maximum number of data reads (of `read_size` each) and location repairs per second. 0 means unlimited.
    pub reads_per_second: u32,
    /// Bytes read per step.
    #[serde(with = "values::size")]
    #[serde(rename = "read_size", alias = "slice")]
    pub slice: u64,
    /// An image is postponed if one read of `read_size` bytes takes longer than this, so that a slow server does not
    /// delay other images.
    #[serde(with = "values::duration")]
    #[serde(rename = "timeout", alias = "patience")]
    pub patience: Duration,
    /// How often the worker saves the progress of a pass and checks for due work.
    #[serde(with = "values::duration")]
    pub checkpoint_interval: Duration,
}

impl Default for UpdaterConfig {
    fn default() -> Self {
        Self {
            interval: DAY,
            min_age: DAY,
            rate: 32 << 20,
            reads_per_second: 20,
            slice: 8 << 20,
            patience: Duration::from_secs(30),
            checkpoint_interval: Duration::from_secs(10),
        }
    }
}

/// The `[workers.purger]` section of the configuration: the worker that frees the reserved IDs of deleted images.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct PurgerConfig {
    /// How long the ID of a deleted image stays reserved. Must be at least 30 days, or 0 to reserve IDs forever.
    #[serde(with = "values::duration_or_zero")]
    pub keep_ids: Duration,
    /// How often the purger scans for expired IDs.
    #[serde(with = "values::duration")]
    pub interval: Duration,
    /// If an image still exists this long after its deletion was requested, the deletion of its encryption key is
    /// cancelled.
    #[serde(with = "values::duration")]
    #[serde(rename = "image_delete_timeout", alias = "delete_patience")]
    pub delete_patience: Duration,
    /// How long the purger keeps trying to delete an encryption key after its image is permanently deleted.
    #[serde(with = "values::duration")]
    #[serde(rename = "secret_retry_timeout", alias = "secret_patience")]
    pub secret_patience: Duration,
    /// Maximum number of encryption keys queued for deletion, including those of images that can still be restored. A
    /// project can queue no more once its own entries equal the remaining capacity. If a key cannot be queued, the node
    /// tries once to delete it, or not at all if its image can still be restored.
    pub max_secrets: usize,
    /// Maximum number of purger steps per second. A step handles one encryption key and one batch of expired image IDs.
    /// 0 means unlimited.
    pub steps_per_second: u32,
}

impl Default for PurgerConfig {
    fn default() -> Self {
        Self {
            keep_ids: Duration::ZERO,
            interval: DAY,
            delete_patience: Duration::from_secs(600),
            secret_patience: DAY * 7,
            max_secrets: 2048,
            steps_per_second: 50,
        }
    }
}

/// The `[workers.snapshotter]` section of the configuration: the worker that saves snapshots of the registry.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct SnapshotterConfig {
    /// When a snapshot is saved. If empty, the worker is off.
    pub schedule: Schedule,
    /// The directory that receives the snapshots, instead of `store`.
    #[serde(with = "values::optional_path")]
    pub directory: Option<PathBuf>,
    /// The name of the store that receives the snapshots, instead of `directory`.
    pub store: String,
    /// Number of snapshots that are kept.
    pub keep: usize,
    /// How long a snapshot may take. It is overdue this long after its scheduled time.
    #[serde(with = "values::duration")]
    pub timeout: Duration,
}

impl SnapshotterConfig {
    /// Returns true if snapshots are scheduled.
    pub fn is_enabled(&self) -> bool {
        self.schedule != Schedule::default()
    }
}

impl Default for SnapshotterConfig {
    fn default() -> Self {
        Self {
            schedule: Schedule::default(),
            directory: None,
            store: String::new(),
            keep: 7,
            timeout: Duration::from_secs(3600),
        }
    }
}
