//! What the API under `/raw` needs to show a qcow2 image as a raw disk, which Nova and Cinder can clone in Ceph.
//!
//! Whether an image is shown as raw depends only on its record and data (`eligibility`). Its raw copies in RBD are only
//! a cache (`copies`, `convert`): a consumer that gets no location downloads the same bytes (`disk`). Hosts that boot
//! an image lazily rely on the same examination (`summary`, `qcow2_check`). After an upgrade, `revision` applies new
//! rules.

pub mod convert;
pub mod copies;
pub(crate) mod disk;
pub mod download;
pub mod eligibility;
pub mod eviction;
pub mod on_demand;
pub mod qcow2_check;
pub mod revision;
pub mod stranded;
pub(crate) mod summary;

use std::time::Duration;

use glimpse_base::{Timestamp, concurrency::jobs::JobError};
use glimpse_data::{manifests::ManifestError, records::kind::renew_time};
use glimpse_format::{FormatError, qcow2::Qcow2Error};
use glimpse_registry::{Registry, View};
use glimpse_store::StoreError;

use crate::records::RAW_VIEW_USE;

/// The view counts as in use for this long after a service has asked it for a location.
const IN_USE: Duration = Duration::from_secs(30 * 24 * 3600);
const USE_RECORD_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// Why an image was not read or copied as a raw disk.
#[derive(Debug, Clone, thiserror::Error)]
pub enum RawError {
    /// The image's data is unsuitable or damaged. Another attempt would give the same result.
    #[error("{0}")]
    BadData(String),
    /// Another attempt may succeed.
    #[error("{0}")]
    Unavailable(String),
}

impl RawError {
    fn unavailable(cause: impl ToString) -> Self {
        Self::Unavailable(cause.to_string())
    }
}

impl From<Qcow2Error> for RawError {
    fn from(cause: Qcow2Error) -> Self {
        Self::BadData(match cause {
            Qcow2Error::Unsupported(feature) => format!("it is a qcow2 image with {feature}"),
            Qcow2Error::Invalid(_) => cause.to_string(),
        })
    }
}

impl From<FormatError> for RawError {
    fn from(cause: FormatError) -> Self {
        Self::BadData(cause.0)
    }
}

impl From<JobError> for RawError {
    fn from(cause: JobError) -> Self {
        Self::unavailable(cause)
    }
}

impl From<glimpse_cache::Error> for RawError {
    fn from(cause: glimpse_cache::Error) -> Self {
        Self::unavailable(cause)
    }
}

impl From<ManifestError> for RawError {
    fn from(cause: ManifestError) -> Self {
        Self::unavailable(cause)
    }
}

impl From<glimpse_registry::Error> for RawError {
    fn from(cause: glimpse_registry::Error) -> Self {
        Self::unavailable(cause)
    }
}

impl From<StoreError> for RawError {
    fn from(cause: StoreError) -> Self {
        Self::unavailable(cause)
    }
}

/// Returns true if a service has lately asked the view for a location.
pub fn is_in_use(view: &View, now: Timestamp) -> glimpse_registry::Result<bool> {
    let last_use = RAW_VIEW_USE.single().get(view)?;
    Ok(last_use.is_some_and(|time| now.since(time) < IN_USE))
}

/// Records that a service has asked the view for a location, for `doctor clones` and `registry unmigrate`.
pub async fn record_use(registry: &Registry) -> glimpse_registry::Result<()> {
    renew_time(registry, RAW_VIEW_USE.single(), USE_RECORD_INTERVAL).await
}
