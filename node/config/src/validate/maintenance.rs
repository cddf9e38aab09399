//! Validates `[workers.registry_auditor]`, `[workers.updater]`, `[workers.purger]` and `[workers.snapshotter]`, and
//! resolves the destination of scheduled snapshots.

use std::{path::PathBuf, time::Duration};

use crate::{Config, Problems, StoreConfig};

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
        self.check_snapshotter(found);
    }

    fn check_snapshotter(&self, found: &mut Problems) {
        let snapshotter = &self.workers.snapshotter;
        let mut add =
            |key: &str, message: &str| found.add(format!("workers.snapshotter.{key}"), message);
        let has_store = !snapshotter.store.is_empty();
        match (
            snapshotter.is_enabled(),
            snapshotter.directory.is_some(),
            has_store,
        ) {
            (_, true, true) => add("store", "cannot be set together with directory"),
            (true, false, false) => add("schedule", "needs a destination: set directory or store"),
            (false, true, false) | (false, false, true) => {
                add(
                    "schedule",
                    "must be set if directory or store is, for example to \"@daily\"",
                );
            }
            (true, true, false) | (true, false, true) | (false, false, false) => {}
        }
        match self.snapshot_store() {
            None if has_store => add("store", "must be the name of a configured store"),
            Some(store) if store.kind == "http" => add("store", "names a read-only store"),
            Some(store) if store.kind == "swift" && store.swift.multi_tenant => {
                add(
                    "store",
                    "names a multi-tenant store, which holds only the images of projects",
                );
            }
            Some(_) | None => {}
        }
        if let Some(directory) = &snapshotter.directory {
            let mut directories = self.stores.iter().flat_map(StoreConfig::places);
            if *directory == self.import.staging_dir
                || directories.any(|(path, _)| path == directory.as_path())
            {
                add(
                    "directory",
                    "must not be a directory for image data; to use a store, set store instead",
                );
            }
        }
        found.require_nonzero("workers.snapshotter.keep", snapshotter.keep);
    }

    /// Returns the store that `workers.snapshotter.store` names.
    pub fn snapshot_store(&self) -> Option<&StoreConfig> {
        let name = &self.workers.snapshotter.store;
        self.stores
            .iter()
            .find(|store| !name.is_empty() && store.name == *name)
    }

    /// Returns the directory of the scheduled snapshots, or `None` if they are in a remote store. In a file store they
    /// are in a subdirectory, which no location can refer to and which the reaper does not scan.
    pub fn snapshot_directory(&self) -> Option<PathBuf> {
        match self.snapshot_store() {
            Some(store) => store
                .places()
                .next()
                .map(|(path, _)| path.join("snapshots")),
            None => self.workers.snapshotter.directory.clone(),
        }
    }

    /// Describes the destination of the scheduled snapshots for messages.
    pub fn snapshot_destination(&self) -> String {
        match self.snapshot_directory() {
            Some(path) => path.display().to_string(),
            None => format!("store {}", self.workers.snapshotter.store),
        }
    }
}
