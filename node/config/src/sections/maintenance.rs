//! `[workers.registry_auditor]`, `[workers.updater]`, `[workers.purger]` and `[workers.snapshotter]`: the workers that
//! maintain and back up registry records.

use std::{path::PathBuf, time::Duration};

use glimpse_base::values;

use crate::Schedule;

const DAY: Duration = Duration::from_secs(86_400);

glimpse_base::section! {
    /// The `[workers.registry_auditor]` section of the configuration.
    pub struct RegistryAuditorConfig {
        /// Pause between audits. "0s" leaves them to `glimpse worker run`.
        pub interval: Duration = DAY, with "values::duration_or_zero";
        /// Delay before the recheck that confirms an inconsistency.
        pub recheck_delay: Duration = Duration::from_secs(600), with "values::duration";
        /// Rows checked per step.
        pub batch: usize = 128 => min(1);
        /// Maximum rows checked per second. 0 means unlimited.
        pub rows_per_second: u32 = 50_000;
        /// An audit held up this long continues on a newer view of the registry.
        pub max_view_age: Duration = Duration::from_secs(600), with "values::duration";
        /// How often progress is saved.
        pub checkpoint_interval: Duration = Duration::from_secs(10), with "values::duration";
        /// Maximum inconsistencies recorded per kind of repair. Later audits find the rest.
        pub max_findings: usize = 256 => min(1);
        /// Maximum owners whose usage is totalled at once.
        pub max_owners: usize = 64 << 10 => min(1);
        /// Usage is not repaired for owners with more images, because counting blocks all writes.
        pub max_recount: u64 = 10_000;
    }
}

glimpse_base::section! {
    /// The `[workers.updater]` section of the configuration.
    pub struct UpdaterConfig {
        /// Pause between passes. "0s" leaves them, and the verification of Glance's images, to `glimpse worker run`.
        pub interval: Duration = DAY, with "values::duration_or_zero";
        /// How long a record must be unchanged before its data is read, unless Glance has recorded a hash.
        pub min_age: Duration = DAY, with "values::duration_or_zero";
        /// Maximum bytes read per second. 0 means unlimited.
        pub rate: u64 = 32 << 20, with "values::size";
        /// Maximum reads and location corrections per second. 0 means unlimited.
        pub reads_per_second: u32 = 20;
        /// Data per read.
        pub read_size: u64 = 8 << 20, with "values::size" => min_size(1 << 20);
        /// An image is postponed if one read takes longer.
        pub timeout: Duration = Duration::from_secs(30), with "values::duration";
        /// How often progress is saved and due work is checked.
        pub checkpoint_interval: Duration = Duration::from_secs(10), with "values::duration";
    }
}

glimpse_base::section! {
    /// The `[workers.purger]` section of the configuration.
    pub struct PurgerConfig {
        /// How long deleted images' IDs stay reserved: at least "30d", or "0s" for forever. See the risks in
        /// docs/reference/workers.md.
        // The node needs the ID to recognize leftover data in the stores. Also, external caches are keyed by image ID,
        // so a reused ID could serve the wrong data (OSSN-0075).
        pub keep_ids: Duration = Duration::ZERO, with "values::duration_or_zero"
            => require(|time| time.is_zero() || *time >= DAY * 30,
                "must be 0s (IDs stay reserved forever) or at least 30d");
        /// How often the purger scans for expired IDs.
        pub interval: Duration = DAY, with "values::duration";
        /// A key's deletion is cancelled if its image still exists this long after the request.
        pub image_delete_timeout: Duration = Duration::from_secs(600), with "values::duration";
        /// How long a key's deletion is retried after its image is permanently deleted.
        pub secret_retry_timeout: Duration = DAY * 7, with "values::duration";
        /// Maximum queued key deletions, including restorable images'. A project may hold as many as remain free. Other
        /// keys get one attempt, or none if restorable.
        pub max_secrets: usize = 2048;
        /// Maximum steps (one key and one batch of IDs) per second. 0 means unlimited.
        pub steps_per_second: u32 = 50;
    }
}

glimpse_base::section! {
    /// The `[workers.snapshotter]` section of the configuration.
    pub struct SnapshotterConfig {
        /// When to save a snapshot (cron, UTC), such as "@daily". Empty disables it.
        pub schedule: Schedule => common;
        /// Existing directory for the snapshots, instead of `store`.
        pub directory: Option<PathBuf>, with "values::optional_path" => common;
        /// Name of the store for the snapshots.
        pub store: String => common;
        /// Snapshots to keep. The oldest is deleted once a new one is verified.
        pub keep: usize = 7 => common, min(1);
        /// How long a snapshot may take, and be late before `glimpse doctor` reports it.
        pub timeout: Duration = Duration::from_secs(3600), with "values::duration";
    }
}

impl SnapshotterConfig {
    /// Returns true if snapshots are scheduled.
    pub fn is_enabled(&self) -> bool {
        self.schedule != Schedule::default()
    }
}
