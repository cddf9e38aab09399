//! The failures of a lazy image that an immediate retry would not cure.

use glimpse_edge::error::EdgeError;
use glimpse_format::qcow2::Qcow2Error;

use crate::cache::plan::NO_SPACE;

/// The reason why the edge cannot supply a lazy image, or one of its chunks.
#[derive(Debug, Clone, thiserror::Error)]
pub(super) enum LazyError {
    /// The data failed the format check, cannot be translated, or does not match its hash.
    #[error("{0}")]
    BadData(String),
    /// The upstream, or a proxy in front of it, refuses the data. That may pass, so it fails only a first open.
    #[error("{0}")]
    Denied(EdgeError),
    /// The image service has confirmed that it will never serve the data again.
    #[error("the image was deleted, and the upstream does not hold it")]
    Gone,
    /// The upstream does not promise to keep the data, so no guest may start on it.
    #[error("{0}")]
    NotHeld(String),
    /// The complete image would exceed the budget or the free disk space.
    #[error("{}", NO_SPACE)]
    NoSpace,
    /// The file system refused to reserve the image's disk space.
    #[error("{0}")]
    DiskFull(String),
    /// The image is no longer offered.
    #[error("it was withdrawn")]
    Withdrawn,
}

impl From<Qcow2Error> for LazyError {
    fn from(cause: Qcow2Error) -> Self {
        Self::BadData(cause.to_string())
    }
}
