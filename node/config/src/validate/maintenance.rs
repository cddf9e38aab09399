//! Validates `[workers.snapshotter]`, and resolves the destination of scheduled snapshots.

use std::path::PathBuf;

use crate::{Config, Problems, StoreConfig};

impl Config {
    pub(super) fn check_snapshotter(&self, found: &mut Problems) {
        let snapshotter = &self.workers.snapshotter;
        let mut add =
            |key: &str, message: &str| found.add(format!("workers.snapshotter.{key}"), message);
        let has_store = !snapshotter.store.is_empty();
        let has_destination = has_store || snapshotter.directory.is_some();
        if has_store && snapshotter.directory.is_some() {
            add("store", "cannot be set together with directory");
        } else if snapshotter.is_enabled() && !has_destination {
            add("schedule", "needs a destination: set directory or store");
        } else if !snapshotter.is_enabled() && has_destination {
            let message = "must be set if directory or store is, for example to \"@daily\"";
            add("schedule", message);
        }
        match self.snapshot_store() {
            None if has_store => add("store", "must be the name of a configured store"),
            Some(store) if store.kind == "http" => add("store", "names a read-only store"),
            Some(store) if store.kind == "swift" && store.swift.multi_tenant => {
                let message = "names a multi-tenant store, which holds only the images of projects";
                add("store", message);
            }
            Some(_) | None => {}
        }
        if let Some(directory) = &snapshotter.directory {
            let mut directories = self
                .stores
                .iter()
                .flat_map(StoreConfig::weighted_directories);
            if *directory == self.import.staging_dir
                || directories.any(|(path, _)| path == directory.as_path())
            {
                add(
                    "directory",
                    "must not be a directory for image data; to use a store, set store instead",
                );
            }
        }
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
            Some(store) => Some(store.weighted_directories().next()?.0.join("snapshots")),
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
