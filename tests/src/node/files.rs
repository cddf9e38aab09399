//! Lists the files that a node keeps in its stores and in staging.

use std::path::{Path, PathBuf};

use super::Node;
use crate::eventually;

/// The name of the marker file that a node writes into a store's directory alongside the objects.
pub const MARKER: &str = ".glimpse-store";

impl Node {
    /// Returns the default store's directory.
    pub fn store_dir(&self) -> PathBuf {
        self.folder().join("images")
    }

    /// The data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.folder().join("data")
    }

    /// Lists the files in the default store recursively, excluding quarantined objects.
    pub fn stored_files(&self) -> Vec<PathBuf> {
        files_below(&self.store_dir(), false)
    }

    /// The quarantined objects in the default store and in staging.
    pub fn quarantined_files(&self) -> Vec<PathBuf> {
        [self.store_dir(), self.data_dir().join("staging")]
            .map(|folder| files_below(&folder, true))
            .concat()
    }

    /// Lists the files of a store that was added with [`Setup::add_file_store`](crate::Setup::add_file_store).
    pub fn files_in_store(&self, store: &str) -> Vec<PathBuf> {
        files_below(&self.folder().join(store), false)
    }

    /// Lists the files in staging, excluding the progress records of resumable uploads.
    pub fn staged_files(&self) -> Vec<PathBuf> {
        let mut files = files_below(&self.data_dir().join("staging"), false);
        files.retain(|file| file.extension().is_none_or(|kind| kind != "json"));
        files
    }

    /// Waits until staging holds exactly `files` files.
    pub async fn wait_for_staged_count(&self, files: usize) {
        eventually(&format!("{files} staged files"), async || {
            (self.staged_files().len() == files).then_some(())
        })
        .await;
    }

    /// Waits until the default store holds exactly `files` files, including leftovers.
    pub async fn wait_for_file_count(&self, files: usize) {
        eventually(&format!("{files} files in the store"), async || {
            (self.stored_files().len() == files).then_some(())
        })
        .await;
    }
}

fn files_below(folder: &Path, are_quarantined: bool) -> Vec<PathBuf> {
    let mut files = Vec::new();
    collect_files(folder, &mut files);
    files.retain(|file| file.to_string_lossy().contains("-quarantine-") == are_quarantined);
    files
}

fn collect_files(folder: &Path, files: &mut Vec<PathBuf>) {
    let Ok(entries) = std::fs::read_dir(folder) else {
        return;
    };
    for entry in entries.flatten() {
        let path = entry.path();
        if path.is_dir() {
            collect_files(&path, files)
        } else if entry.file_name() != MARKER {
            files.push(path)
        }
    }
}
