//! `[workers.registry_auditor]`, `[workers.updater]` and `[workers.purger]`: who sees to the records.

use std::{collections::BTreeSet, time::Duration};

use glimpse_registry::audit::Terms;
use serde::{Deserialize, Serialize};

use crate::config::{Config, Problem, values};

const DAY: Duration = Duration::from_secs(86_400);

/// Leftovers in stores are known by the ids of deleted images, and others' caches by theirs (OSSN-0075).
const LEAST_KEEP_IDS: Duration = Duration::from_secs(30 * DAY.as_secs());

/// `[workers.registry_auditor]`
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct RegistryAuditorConfig {
    /// A look begins so long after the one before has ended; 0s: only by `glimpse worker run`.
    #[serde(with = "values::duration_or_zero")]
    pub interval: Duration,
    /// A flaw is confirmed when it is seen again after so long.
    #[serde(with = "values::duration")]
    pub second_look: Duration,
    /// Rows that are looked at in one go,
    pub slice: usize,
    /// and in a second at most; 0: any number.
    pub rows_per_second: u32,
    /// A look that is held up for so long lets go of its moment of the registry, and goes on at a later one.
    #[serde(with = "values::duration")]
    pub max_hold: Duration,
    /// So often it is kept how far a look is.
    #[serde(with = "values::duration")]
    pub checkpoint_interval: Duration,
    /// Flaws that are remembered, for each kind of remedy; later looks find the rest.
    pub max_findings: usize,
    /// Owners whose usage is summed up at once.
    pub max_owners: usize,
    /// The usage of an owner with more images is not repaired: all writes wait while they are counted.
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
    /// Of a look by that node, which has these stores.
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

/// `[workers.updater]`
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct UpdaterConfig {
    /// A pass begins so long after the one before has ended; 0s: only by `glimpse worker run`.
    #[serde(with = "values::duration_or_zero")]
    pub interval: Duration,
    /// The data of an image is read only when its record has not changed for so long.
    #[serde(with = "values::duration_or_zero")]
    pub min_age: Duration,
    /// Bytes that are read in a second at most; 0: any number.
    #[serde(with = "values::size")]
    pub rate: u64,
    /// Likewise slices that are read, and records whose locations are put right.
    pub reads_per_second: u32,
    /// Bytes that are read in one go.
    #[serde(with = "values::size")]
    pub slice: u64,
    /// An image is put off of which they take longer: its server holds up no others.
    #[serde(with = "values::duration")]
    pub patience: Duration,
    /// So often it is kept how far a pass is, and looked whether something is due.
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

/// `[workers.purger]`
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct PurgerConfig {
    /// The id of a deleted image is free again after so long, 30d at least; 0s: never.
    #[serde(with = "values::duration_or_zero")]
    pub keep_ids: Duration,
    /// Such ids are looked for so often.
    #[serde(with = "values::duration")]
    pub interval: Duration,
    /// An encryption key stays for good if its image is still there so long after its delete was asked for.
    #[serde(with = "values::duration")]
    pub delete_patience: Duration,
    /// One that cannot be deleted is given up so long after its image has gone for good.
    #[serde(with = "values::duration")]
    pub secret_patience: Duration,
    /// Such keys that are remembered at most, those of images that can be restored included. A project gets no more once it has as
    /// many as there is room left for. For further ones there is one attempt, and none while the image can be restored.
    pub max_secrets: usize,
    /// Each is for one key and one batch of ids; 0: no bound.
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

impl Config {
    pub(in crate::config) fn check_upkeep(&self, found: &mut Vec<Problem>) {
        let workers = &self.workers;
        let (auditor, keep_ids) = (&workers.registry_auditor, workers.purger.keep_ids);
        for (key, count) in [
            ("workers.registry_auditor.slice", auditor.slice),
            (
                "workers.registry_auditor.max_findings",
                auditor.max_findings,
            ),
            ("workers.registry_auditor.max_owners", auditor.max_owners),
        ] {
            if count == 0 {
                found.push(Problem::new(key, "must be at least 1"));
            }
        }
        if workers.updater.slice < 1 << 20 {
            let key = "workers.updater.slice";
            found.push(Problem::new(key, "must be at least 1MiB"));
        }
        if !keep_ids.is_zero() && keep_ids < LEAST_KEEP_IDS {
            let message = "must be 0s (ids stay taken) or at least 30d";
            found.push(Problem::new("workers.purger.keep_ids", message));
        }
    }
}
