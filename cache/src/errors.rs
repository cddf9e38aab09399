//! The error type of the cache, and the classification of I/O errors.

use std::{io, sync::Arc};

use rustix::io::Errno;

/// An error from the cache.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// Reading the source failed with this message.
    #[error("cache fill failed: {0}")]
    Source(String),
    /// The source returned bytes that did not match the digest, on every attempt.
    #[error("the source returned damaged data")]
    Damaged,
    /// The local disk failed.
    #[error("cache disk: {0}")]
    Disk(String),
    /// The local disk is full.
    #[error("cache disk: {0}")]
    Full(String),
    /// Permission to read or write the local disk was denied.
    #[error("cache disk: {0}")]
    Denied(String),
    /// The local disk is mounted read-only, which the kernel does after it detects a fault.
    #[error("cache disk: {0}")]
    ReadOnly(String),
    /// Another process has the disk tier open, or readers still hold chunks from a cache that was opened there earlier.
    #[error("the disk cache is already in use")]
    InUse,
    /// Every slot is in use by readers, and the heap budget for chunks without a slot is exhausted. Retry later.
    #[error("the cache is full of data that is being sent")]
    NoRoom,
    /// Stored or received bytes are not a valid manifest with the expected digest, or the manifest file is unreadable.
    #[error("the manifest is invalid or does not match its digest")]
    BadManifest,
    /// The disk tier has a format version that this build does not support.
    #[error("cache format version {found} is not supported (this build supports {known})")]
    Format {
        /// The version found on disk. 0 means that the directory contains something else.
        found: u32,
        /// The version that this build supports.
        known: u32,
    },
}

impl Error {
    /// Classifies an I/O error of the local disk. `what` names the failed operation.
    pub(crate) fn from_disk_error(what: &str, error: &io::Error) -> Self {
        let text = format!("{what}: {error}");
        match Errno::from_io_error(error) {
            Some(Errno::NOSPC | Errno::DQUOT | Errno::FBIG) => Self::Full(text),
            Some(Errno::ACCESS | Errno::PERM) => Self::Denied(text),
            Some(Errno::ROFS) => Self::ReadOnly(text),
            _ => Self::Disk(text),
        }
    }

    /// Returns true if the disk is at fault rather than the configuration. The cache can then run without its disk
    /// tier.
    pub(crate) fn is_disk_fault(&self) -> bool {
        matches!(self, Self::Disk(_) | Self::Full(_) | Self::ReadOnly(_))
    }
}

/// An error of a fill that keeps the type of the source's own error.
#[derive(Debug, Clone, thiserror::Error)]
pub enum FillError {
    /// The source failed with this error, which the caller can downcast.
    #[error("{0}")]
    Source(Arc<dyn std::error::Error + Send + Sync>),
    /// Any other failure.
    #[error(transparent)]
    Cache(#[from] Error),
}

impl FillError {
    /// Replaces the source's error with its text.
    pub(crate) fn into_untyped(self) -> Error {
        match self {
            Self::Source(error) => Error::Source(error.to_string()),
            Self::Cache(error) => error,
        }
    }
}

/// Maps the error that a file does not exist to `None`.
pub(crate) fn none_if_not_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

/// Returns true if the disk has no space left, or none for this user.
pub(crate) fn is_disk_full(error: &io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(Errno::NOSPC | Errno::DQUOT)
    )
}

/// Returns true for a transient error, such as a resource shortage in the process or on the disk, which says nothing
/// about the file itself.
pub(crate) fn is_transient_io_error(error: &io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(
            Errno::MFILE
                | Errno::NFILE
                | Errno::NOMEM
                | Errno::NOSPC
                | Errno::DQUOT
                | Errno::INTR
                | Errno::AGAIN
        )
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_errors_are_classified_by_errno() {
        let of = |errno: Errno| Error::from_disk_error("manifest", &errno.into());
        for full in [Errno::NOSPC, Errno::DQUOT, Errno::FBIG] {
            assert!(matches!(of(full), Error::Full(_)));
        }
        for denied in [Errno::ACCESS, Errno::PERM] {
            assert!(matches!(of(denied), Error::Denied(_)));
            assert!(!of(denied).is_disk_fault());
        }
        for broken in [Errno::IO, Errno::NOENT, Errno::NOTDIR] {
            assert!(matches!(of(broken), Error::Disk(_)));
        }
        for errno in [Errno::IO, Errno::NOSPC, Errno::ROFS] {
            assert!(of(errno).is_disk_fault());
        }
    }
}
