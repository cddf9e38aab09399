//! What the API under `/raw` needs to show a qcow2 image as a raw disk, which Nova and Cinder can clone in Ceph.
//!
//! Whether an image is shown as raw depends only on its record and data (`eligibility`). Its raw copies in RBD are only
//! a cache (`copies`, `convert`): a consumer that gets no location downloads the same bytes (`disk`). Hosts that boot
//! an image lazily rely on the same examination (`qcow2_check`). After an upgrade, `revision` applies new rules.

pub mod convert;
pub mod copies;
pub(crate) mod disk;
pub mod eligibility;
pub mod eviction;
pub mod on_demand;
pub mod qcow2_check;
pub mod revision;
pub mod stranded;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use glimpse_base::{
    Timestamp,
    concurrency::single_flight::{FlightError, SingleFlight},
};
use glimpse_format::{FormatError, qcow2::Qcow2Error};
use glimpse_protocol::qcow2_check::Qcow2Check;
use glimpse_registry::{Registry, View, note::Note};
use glimpse_store::StoreError;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use self::eligibility::StoredExamination;
use crate::manifests::ManifestError;

/// How many images are examined, are decompressed for a check, and are converted for one store, at once.
const MAX_RUNNING_EXAMINATIONS: usize = 8;
const MAX_RUNNING_CHECKS: usize = 2;
const MAX_RUNNING_CONVERSIONS: usize = 2;

/// How many jobs may run or wait in one queue.
const MAX_FLIGHTS: usize = 64;

/// The view counts as in use for this long after a service has asked it for a location.
const IN_USE: Duration = Duration::from_secs(30 * 24 * 3600);
const USE_RECORD_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// The jobs of one kind that are running or waiting on this node.
struct Queue<T> {
    flights: SingleFlight<Result<T, RawError>>,
    permits: Semaphore,
}

impl<T: Clone + Send + Sync + 'static> Queue<T> {
    fn new(max_running: usize) -> Self {
        Self {
            flights: SingleFlight::new(MAX_FLIGHTS),
            permits: Semaphore::new(max_running),
        }
    }
}

/// The work on qcow2 images that is running or waiting on this node.
pub(crate) struct RawViewState {
    examinations: Queue<StoredExamination>,
    checks: Queue<Qcow2Check>,
    /// Each store has a queue of its own, so that a slow Ceph cluster does not hold up the others.
    conversions: Mutex<BTreeMap<String, Arc<Queue<()>>>>,
}

impl Default for RawViewState {
    fn default() -> Self {
        Self {
            examinations: Queue::new(MAX_RUNNING_EXAMINATIONS),
            checks: Queue::new(MAX_RUNNING_CHECKS),
            conversions: Mutex::default(),
        }
    }
}

impl RawViewState {
    fn conversions_for(&self, store: &str) -> Arc<Queue<()>> {
        let mut queues = self.conversions.lock();
        let queue = queues.entry(store.to_owned());
        Arc::clone(queue.or_insert_with(|| Arc::new(Queue::new(MAX_RUNNING_CONVERSIONS))))
    }
}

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

impl From<FlightError> for RawError {
    fn from(cause: FlightError) -> Self {
        match cause {
            FlightError::Full => Self::unavailable("too many images wait for their turn"),
            FlightError::Aborted(cause) => Self::Unavailable(cause),
        }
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

fn last_use_note() -> Note<Timestamp> {
    Note::new("raw-view-used")
}

/// Returns true if a service has lately asked the view for a location.
pub fn is_in_use(view: &View, now: Timestamp) -> glimpse_registry::Result<bool> {
    let last_use = last_use_note().get(view)?;
    Ok(last_use.is_some_and(|time| now.since(time) < IN_USE))
}

/// Records that a service has asked the view for a location, for `doctor clones` and `registry unmigrate`.
pub async fn record_use(registry: &Registry) -> glimpse_registry::Result<()> {
    let now = registry.shared_clock();
    let last_use = last_use_note().get(&registry.read_local())?;
    if last_use.is_some_and(|time| now.since(time) < USE_RECORD_INTERVAL) {
        return Ok(());
    }
    last_use_note().put(registry, &now).await
}
