//! The [`Worker`] trait that every background worker implements, and the results of a worker's step.

use std::time::Duration;

use crate::{RateLimit, Report, Work};

/// The outcome of a successful step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    /// There is more to do now.
    Busy,
    /// There is more to do now, and the step's work counts against the worker's rate limit ([`Worker::pace`]).
    Did(Work),
    /// Nothing to do until [`Worker::wait`] returns.
    Idle,
}

/// A background worker that the runner drives one step at a time.
pub trait Worker: Send + 'static {
    /// The worker's name in status output, metrics and logs.
    const NAME: &'static str;
    /// Whether an operator may pause the worker.
    const CAN_PAUSE: bool = true;
    /// Whether shutdown cancels a running step at once. Otherwise the step gets half of `limits.drain_timeout`.
    const CAN_BE_BROKEN_OFF: bool = false;
    /// Whether the worker supports dry runs. While `notes::settings(..).dry_run` is set, such a worker changes nothing
    /// and reports what it would do as findings.
    const CAN_DRY_RUN: bool = false;
    /// Does one bounded piece of work. After an error, the runner retries with backoff.
    fn step(&mut self) -> impl Future<Output = Result<Progress, StepError>> + Send;
    /// Waits until there may be work again. The future may be dropped at any point.
    fn wait(&mut self) -> impl Future<Output = ()> + Send;
    /// Waits until new work is signalled, which ends the backoff after a failure early. The future may be dropped at
    /// any point.
    fn woken(&mut self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }
    /// Returns the worker's own limit on the backoff after a failure. A value below `workers.first_backoff` counts as
    /// that value.
    fn max_backoff(&self) -> Duration {
        Duration::MAX
    }
    /// Handles an operator's request to run now: makes the next step do work that would otherwise be due later.
    fn hurry(&mut self) {}
    /// Returns the store that this worker handles, if several workers have the same name and each handles one store.
    fn store(&self) -> Option<&str> {
        None
    }
    /// Returns the worker's configured limits. The runner enforces them unless an operator has overridden them.
    fn pace(&self) -> RateLimit {
        RateLimit::default()
    }
    /// Returns the worker's status for operators. Called after each step.
    fn report(&self) -> Report {
        Report::default()
    }
}

/// The reason why a step failed.
#[derive(Debug, thiserror::Error)]
pub enum StepError {
    /// A registry operation failed.
    #[error(transparent)]
    Registry(#[from] glimpse_registry::Error),
    /// A store operation failed.
    #[error("store {name}: {error}")]
    Store {
        /// The store's configured name.
        name: String,
        /// The store's error.
        error: glimpse_store::StoreError,
    },
    /// The node's list of cached images could not be examined or saved.
    #[error("cached images: {0}")]
    CachedImages(String),
    /// A failure that only one worker can have, with its whole message.
    #[error("{0}")]
    Other(String),
}

impl StepError {
    pub(crate) fn store(name: &str, error: glimpse_store::StoreError) -> Self {
        Self::Store {
            name: name.to_owned(),
            error,
        }
    }
}
