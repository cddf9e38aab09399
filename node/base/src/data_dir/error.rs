//! The errors of opening and using a data directory, with advice for the operator.

use std::{
    io,
    path::{Path, PathBuf},
};

/// Advice for the operator in errors about a data directory that is damaged beyond repair.
pub const RECOVERY_ADVICE: &str = "replace the node if it is a cluster member \
     (`glimpse cluster join --replace NAME@HOST:PORT`), and otherwise restore a backup. See \"Damaged files\" in \
     docs/backup.md, which also covers a node without a backup";

/// Why a data directory cannot be used. A rejected directory is left unchanged.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// Another process holds the lock.
    #[error("{} is in use by {}", dir.display(), describe_lock_holder(*pid))]
    Locked {
        /// The data directory.
        dir: PathBuf,
        /// The process ID of the lock holder, if it could be read.
        pid: Option<u32>,
    },
    /// The directory uses unknown formats, written by a newer version or another program.
    #[error(
        "{} uses formats that this version does not support: {}. Start a version that supports them. If no newer \
         version has run here, FORMAT is damaged: restore a copy of it, or {RECOVERY_ADVICE}",
        dir.display(),
        unknown.join(", ")
    )]
    Format {
        /// The data directory.
        dir: PathBuf,
        /// A description of each unknown format, with the version found and the version supported.
        unknown: Vec<String>,
    },
    /// The directory belongs to another user. Only some of its files would be readable, and new files would be
    /// inaccessible to that user.
    #[error(
        "{} belongs to uid {owner}, but this process runs as uid {ours}. Run it as the user who owns the data \
         directory, or change the owner of the whole directory",
        path.display()
    )]
    Owner {
        /// The file whose owner was checked.
        path: PathBuf,
        /// The user ID that owns the file.
        owner: u32,
        /// The effective user ID of this process.
        ours: u32,
    },
    /// `FORMAT` or another of the TOML files is corrupt.
    #[error("{} is damaged: {cause}. Restore a copy of the file, or {RECOVERY_ADVICE}", path.display())]
    Damaged {
        /// The corrupt file.
        path: PathBuf,
        /// A description of the corruption.
        cause: String,
    },
    /// The directory is not empty and is not a data directory.
    #[error(
        "{} is not empty and not a Glimpse data directory (it contains {found:?} but no FORMAT). Check node.data_dir. \
         If FORMAT was lost, restore a copy of it, or {RECOVERY_ADVICE}",
        dir.display()
    )]
    Foreign {
        /// The rejected directory.
        dir: PathBuf,
        /// The name of an unexpected entry.
        found: String,
    },
    /// A registry was created here, but all or part of it is missing.
    #[error(
        "{} is missing, but this data directory had a registry. No new registry was created. Check the disk. If it is \
         mounted and healthy, {RECOVERY_ADVICE}",
        path.display()
    )]
    RegistryGone {
        /// The missing path.
        path: PathBuf,
    },
    /// `MEMBERS` exists without `FORMAT`, as after an interrupted `glimpse cluster join`.
    #[error(
        "{}: FORMAT is missing, because it was lost or a cluster join was interrupted. Join again with \
         `glimpse cluster join --replace --token TOKEN`",
        dir.display()
    )]
    JoinCut {
        /// The data directory.
        dir: PathBuf,
    },
    /// A file system operation failed.
    #[error("{}: {cause}", path.display())]
    Io {
        /// The affected path.
        path: PathBuf,
        /// The underlying error.
        cause: io::Error,
    },
}

fn describe_lock_holder(pid: Option<u32>) -> String {
    pid.map_or_else(|| "another process".to_owned(), |pid| format!("pid {pid}"))
}

/// Returns a function that adds `path` to an I/O error.
pub(super) fn path_error(path: &Path) -> impl FnOnce(io::Error) -> DataDirError {
    let path = path.to_owned();
    move |cause| DataDirError::Io { path, cause }
}

pub(super) fn damaged_file_error(path: &Path, cause: impl ToString) -> DataDirError {
    DataDirError::Damaged {
        path: path.to_owned(),
        cause: cause.to_string(),
    }
}
