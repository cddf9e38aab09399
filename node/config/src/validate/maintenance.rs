//! Validates `[workers.registry_auditor]`, `[workers.updater]` and `[workers.purger]`.

use std::time::Duration;

use crate::{Config, Problems};

/// The minimum of `workers.purger.keep_ids`. The node needs a deleted image's ID to recognize its leftover data in the
/// stores. Also, external caches are keyed by image ID, so a reused ID could serve the wrong data (OSSN-0075).
const MIN_KEEP_IDS: Duration = Duration::from_hours(30 * 24);

impl Config {
    pub(super) fn check_maintenance(&self, found: &mut Problems) {
        let workers = &self.workers;
        let (auditor, keep_ids) = (&workers.registry_auditor, workers.purger.keep_ids);
        for (key, count) in [
            ("batch", auditor.slice),
            ("max_findings", auditor.max_findings),
            ("max_owners", auditor.max_owners),
        ] {
            found.require_nonzero(&format!("workers.registry_auditor.{key}"), count);
        }
        found.require_size("workers.updater.read_size", workers.updater.slice, 1 << 20);
        if !keep_ids.is_zero() && keep_ids < MIN_KEEP_IDS {
            let message = "must be 0s (IDs stay reserved forever) or at least 30d";
            found.add("workers.purger.keep_ids", message);
        }
    }
}
