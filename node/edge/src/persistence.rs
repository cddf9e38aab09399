//! Persists an edge's state other than its chunks, so that an edge that restarts while offline can keep serving.
//!
//! ```text
//! edge/UPSTREAM      the upstream from which the other files were learned
//! edge/RIGHTS        salted hashes of callers, what they may download, and the image records
//! edge/DOCUMENTS     the API version list and the JSON schemas
//! edge/images/{id}   one image's chunk digests and boot set
//! ```
//!
//! A lost or corrupt file only costs extra requests to the upstream.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use glimpse_base::{data_dir::DataDirError, durable};
use parking_lot::Mutex;
use rustix::io::Errno;
use serde::Serialize;
use tokio::time::{sleep, timeout};

use crate::{
    data::EdgePlane,
    state_file::{parse_checksummed_json, write_checksummed_json},
};

pub(crate) const AUTHORIZATIONS_FILE: &str = "RIGHTS";
pub(crate) const DOCUMENTS: &str = "DOCUMENTS";
pub(crate) const IMAGES: &str = "images";
const UPSTREAM: &str = "UPSTREAM";

/// How often changed state is saved. A revoked authorization is saved sooner, as early as `MIN_SAVE_INTERVAL` allows.
const SAVE_INTERVAL: Duration = Duration::from_secs(2);
const MIN_SAVE_INTERVAL: Duration = Duration::from_millis(200);

/// Returns false if a read failed only because its path does not lead to a file that this user may read.
fn is_disk_failure(error: &io::Error) -> bool {
    !matches!(
        Errno::from_io_error(error),
        Some(
            Errno::NOENT | Errno::NOTDIR | Errno::ISDIR | Errno::LOOP | Errno::ACCESS | Errno::PERM
        )
    )
}

/// Creates the edge's state directory inside `data_dir` and returns its path. State from a different upstream is
/// deleted. Fails if the disk cannot tell whose state it is, because an offline edge could not fetch it again.
pub(crate) fn prepare_state_directory(
    data_dir: &Path,
    upstream: &str,
) -> Result<PathBuf, DataDirError> {
    let folder = data_dir.join("edge");
    let path = folder.join(UPSTREAM);
    let saved = match std::fs::read(&path) {
        Err(cause) if is_disk_failure(&cause) => {
            return Err(DataDirError::Io { path, cause });
        }
        read => parse_checksummed_json::<String>(&read.unwrap_or_default()),
    };

    if saved.as_deref() == Some(upstream) {
        return Ok(folder);
    }
    drop(std::fs::remove_dir_all(&folder));
    // Each save tries again, and reports the failure.
    drop(create_state_directory(&folder, upstream));
    Ok(folder)
}

/// Creates the state directory and records its upstream, unless that has been done. Without that record, the next start
/// would delete the state.
fn create_state_directory(folder: &Path, upstream: &str) -> io::Result<()> {
    if folder.join(UPSTREAM).exists() {
        return Ok(());
    }
    durable::create_directory(folder, 0o700)?;
    durable::create_directory(&folder.join(IMAGES), 0o700)?;
    write_checksummed_json(folder, UPSTREAM, &upstream)
}

/// Saves the edge's state to its directory. Only one save runs at a time.
pub(crate) struct StateSaver {
    folder: PathBuf,
    /// True if the last save failed.
    failing: Mutex<bool>,
}

impl StateSaver {
    pub(crate) fn new(folder: PathBuf) -> Arc<Self> {
        Arc::new(Self {
            folder,
            failing: Mutex::new(false),
        })
    }

    /// Saves the state periodically, for as long as the edge runs.
    pub(crate) async fn run(self: Arc<Self>, plane: Arc<EdgePlane>) {
        loop {
            drop(timeout(SAVE_INTERVAL, plane.authorizations.revoked.notified()).await);
            let saver = Arc::clone(&self);
            let plane = Arc::clone(&plane);
            drop(glimpse_base::concurrency::spawn_blocking(move || saver.save(&plane)).await);
            sleep(MIN_SAVE_INTERVAL).await;
        }
    }

    /// Writes whatever has changed. Blocks on disk I/O.
    pub(crate) fn save(&self, plane: &EdgePlane) {
        let mut failing = self.failing.lock();
        // The disk may have been full at startup.
        let created = create_state_directory(&self.folder, &plane.config.edge.upstream);

        let authorizations = plane
            .authorizations
            .take_unsaved_state(plane.max_authorization_age());
        let authorizations = self.write_if_changed(AUTHORIZATIONS_FILE, authorizations);
        if authorizations.is_err() {
            // The save failed, for example on a full disk. Delete the old file, or a restart would restore
            // authorizations that have since been revoked.
            drop(std::fs::remove_file(self.folder.join(AUTHORIZATIONS_FILE)));
            plane.authorizations.mark_unsaved();
        }
        let documents = self.write_if_changed(DOCUMENTS, plane.documents.take_unsaved_state());
        if documents.is_err() {
            plane.documents.mark_unsaved();
        }
        let saved = created
            .and(authorizations)
            .and(documents)
            .and(plane.images.save());
        if let Err(cause) = &saved
            && !*failing
        {
            tracing::error!(
                cause = cause.to_string(),
                "cannot save the edge's state, so a restart would lose it; check node.data_dir"
            );
        }
        *failing = saved.is_err();
    }

    fn write_if_changed(&self, name: &str, changed: Option<impl Serialize>) -> io::Result<()> {
        changed.map_or(Ok(()), |value| {
            write_checksummed_json(&self.folder, name, &value)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_error_does_not_delete_the_edge_state() {
        let data_dir = tempfile::tempdir().unwrap();
        let folder = prepare_state_directory(data_dir.path(), "upstream").unwrap();
        std::fs::write(folder.join(DOCUMENTS), "kept").unwrap();
        std::fs::remove_file(folder.join(UPSTREAM)).unwrap();
        // Reading the start of this file fails with EIO.
        std::os::unix::fs::symlink("/proc/self/mem", folder.join(UPSTREAM)).unwrap();
        prepare_state_directory(data_dir.path(), "upstream").unwrap_err();
        assert!(folder.join(DOCUMENTS).exists());
    }
}
