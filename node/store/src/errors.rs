//! The error type shared by all store drivers. Its variants are grouped by how the caller reacts.

use std::{io, time::Duration};

use rustix::io::Errno;

/// An error from a store, classified by how the caller reacts. Messages never contain secrets or paths.
#[derive(Debug, Clone, thiserror::Error)]
pub enum StoreError {
    /// The object does not exist (HTTP 404 or 204).
    #[error("the store has no such object")]
    NotFound,
    /// An object with this key already exists (HTTP 409).
    #[error("the store already holds an object with this key")]
    Exists,
    /// The store has no space left (HTTP 413).
    #[error("the store is full")]
    Full,
    /// The remaining space is reserved for the node's own use (HTTP 413).
    #[error(
        "the store is full: the remaining disk space is reserved for the node (node.keep_free)"
    )]
    KeptFree,
    /// The data exceeds the limit of the staging area, or its project's share (HTTP 413).
    #[error(
        "the data exceeds the limit of the staging area (import.staging_size), or this project's share of the staging area"
    )]
    StagingFull,
    /// The store denies write access (HTTP 503).
    #[error("the store denied access: {0}")]
    Denied(String),
    /// The store is unreachable or does not respond (HTTP 503). The call may be retried.
    #[error("the store is unavailable: {0}")]
    Unavailable(Outage),
    /// The driver does not support the operation, such as writing to an `http` store or reading at an offset (HTTP 410
    /// or 400).
    #[error("the store does not support this operation: {0}")]
    Unsupported(&'static str),
    /// The object is still in use, for example by clones (HTTP 409).
    #[error("the data is in use")]
    InUse,
    /// The location URL does not have this driver's format, or points outside the store's root (HTTP 400).
    #[error("the location does not belong to this store")]
    BadLocation,
    /// The object ends before the requested range does, or does not match its record. Such data is never served.
    /// A read that fails is `Unavailable` instead, because callers may delete a damaged object.
    #[error("the stored object is damaged: {0}")]
    Damaged(String),
}

/// Why a store is unavailable.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{reason}")]
pub struct Outage {
    reason: String,
    kind: OutageKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OutageKind {
    /// The server has responded with this HTTP status.
    Status(u16),
    DiskRead,
    Other,
}

/// The payload of the I/O error for a write that would use the disk space reserved by `node.keep_free`.
#[derive(Debug, thiserror::Error)]
#[error("the remaining disk space is reserved (node.keep_free)")]
pub(crate) struct SpaceReserved;

/// A result whose error type defaults to `StoreError`.
pub type Result<T, E = StoreError> = std::result::Result<T, E>;

/// Extension for calls where a missing object is not an error.
pub(crate) trait NotFoundExt<T> {
    /// Maps `NotFound` to `Ok(None)`.
    fn optional(self) -> Result<Option<T>>;
}

impl<T> NotFoundExt<T> for Result<T> {
    fn optional(self) -> Result<Option<T>> {
        match self {
            Err(StoreError::NotFound) => Ok(None),
            other => other.map(Some),
        }
    }
}

impl StoreError {
    /// Creates a [`StoreError::Unavailable`] with the given reason.
    pub fn unavailable(reason: impl ToString) -> Self {
        Self::outage(OutageKind::Other, reason.to_string())
    }

    /// Creates the error for an HTTP status that has no variant of its own.
    pub(crate) fn unexpected_status(status: u16, reason: String) -> Self {
        Self::outage(OutageKind::Status(status), reason)
    }

    fn outage(kind: OutageKind, reason: String) -> Self {
        Self::Unavailable(Outage { reason, kind })
    }

    /// Creates the error for a store that did not respond within `time`.
    pub fn silent(time: Duration) -> Self {
        Self::unavailable(format!("it did not respond within {time:?}"))
    }

    pub(crate) fn too_short(size: u64, wanted: u64) -> Self {
        Self::Damaged(format!("it ends at byte {size}, expected {wanted}"))
    }

    /// Creates the error for an object whose version tag is no longer the one that [`crate::Stat::parts`] reported.
    pub fn changed() -> Self {
        Self::Damaged("it was modified since it was last checked".to_owned())
    }

    /// Creates the error for a read that the disk failed. It proves no damage: a soft NFS mount reports a timeout in
    /// the same way as a disk reports a bad sector.
    pub(crate) fn failed_disk_read(offset: u64, error: &io::Error) -> Self {
        Self::outage(
            OutageKind::DiskRead,
            format!("the disk read at byte {offset} failed: {error}"),
        )
    }

    /// Returns true if a disk failed to read part of one object. The rest of the store may still work.
    pub fn is_failed_disk_read(&self) -> bool {
        matches!(self, Self::Unavailable(outage) if outage.kind == OutageKind::DiskRead)
    }

    /// Returns true if the server responded with an HTTP status that asks for fewer requests: 429, 498 or 503.
    pub(crate) fn is_throttled(&self) -> bool {
        self.has_status(&[429, 498, 503])
    }

    /// Returns true if the store is unavailable because its server responded with one of these HTTP statuses.
    pub(crate) fn has_status(&self, statuses: &[u16]) -> bool {
        matches!(self, Self::Unavailable(Outage { kind: OutageKind::Status(status), .. }) if statuses.contains(status))
    }

    /// Converts an operating system error into a store error.
    pub fn from_io(error: &io::Error) -> Self {
        if error
            .get_ref()
            .is_some_and(|cause| cause.is::<SpaceReserved>())
        {
            return Self::KeptFree;
        }
        // The error's own message could contain a path. The system's message for the error number cannot.
        let text = || match error.raw_os_error() {
            Some(number) => io::Error::from_raw_os_error(number).to_string(),
            None => error.kind().to_string(),
        };
        match Errno::from_io_error(error) {
            Some(Errno::NOENT) => Self::NotFound,
            Some(Errno::EXIST) => Self::Exists,
            Some(Errno::NOSPC | Errno::DQUOT | Errno::FBIG) => Self::Full,
            Some(Errno::ACCESS | Errno::PERM | Errno::ROFS) => Self::Denied(text()),
            // `O_NOFOLLOW` hit a symbolic link, or the entry is otherwise not a regular file.
            Some(Errno::LOOP | Errno::ISDIR) => Self::BadLocation,
            _ => Self::unavailable(text()),
        }
    }
}

/// Returns true if a read of an open file may have failed because of a bad sector or a file system checksum error.
pub(crate) fn is_disk_media_error(error: &io::Error) -> bool {
    let errno = Errno::from_io_error(error);
    matches!(errno, Some(Errno::IO | Errno::BADMSG | Errno::UCLEAN))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn io_errors_map_to_store_errors() {
        let of = |errno: Errno| StoreError::from_io(&io::Error::from(errno));
        for full in [Errno::NOSPC, Errno::DQUOT, Errno::FBIG] {
            assert!(matches!(of(full), StoreError::Full));
        }
        for denied in [Errno::ACCESS, Errno::PERM, Errno::ROFS] {
            assert!(matches!(of(denied), StoreError::Denied(_)));
        }
        assert!(matches!(of(Errno::NOENT), StoreError::NotFound));
        assert!(matches!(of(Errno::EXIST), StoreError::Exists));
        for no_file in [Errno::LOOP, Errno::ISDIR] {
            assert!(matches!(of(no_file), StoreError::BadLocation));
        }
        let kept = StoreError::from_io(&io::Error::other(SpaceReserved));
        assert!(matches!(kept, StoreError::KeptFree));
        assert!(matches!(of(Errno::IO), StoreError::Unavailable(_)));
    }
}
