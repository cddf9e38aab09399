//! Executes the import tasks that are recorded in the registry.
//!
//! Each job runs in its own Tokio task, which the importer (`workers/importer.rs`) spawns and detaches. The job claims
//! the registry task, resumes from its last recorded step, and records each further step. A killed process therefore
//! leaves only a task that can be resumed. An object that was written but not recorded is stored under the image's key,
//! which nothing else may use while the task holds the image. It is removed before the write is repeated, or during
//! rollback.
//!
//! - `work` runs the steps in order.
//! - `fetch` downloads external data into staging, and `region` does so from another image service.
//! - `plugins` transforms staged data.
//! - `fill` writes data to one store.
//! - `put` is the write path shared by all of them.
//! - `rollback` rolls a job back.
//! - `locate` adds a location without moving data.

mod convert;
mod decompress;
mod fetch;
mod fill;
mod locate;
mod plugins;
mod put;
mod region;
pub(crate) mod remote_image;
mod rollback;
mod work;

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use glimpse_auth::quotas::OwnerQuota;
use glimpse_data::{
    imports::{RunningImport, transfers_data},
    services::Services,
    upload::pipeline::TransferError,
};
use glimpse_registry::{
    Error as RegistryError,
    command::Bounds,
    image::ImageId,
    outcome::Rejection,
    task::{Step, Task, TaskId},
};
use prometheus_client::metrics::counter::Counter;
use tokio_util::sync::CancellationToken;

// These delays are not configurable. They only pace the retries while the registry or a store is unavailable, and a
// job keeps retrying for as long as the node runs.

/// Initial delay before retrying an unavailable registry or store.
const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Maximum retry delay. The delay doubles until it reaches this value.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);

/// The reason why a job did not complete.
#[derive(Debug, thiserror::Error)]
enum JobFailure {
    /// The job failed and must be rolled back. The message is shown to the user.
    #[error("{0}")]
    Failed(String),
    /// No store may keep this data, so the job must be rolled back even if other stores have accepted it. The message
    /// is shown to the user.
    #[error("{0}")]
    Rejected(String),
    /// The job was interrupted through its cancellation token.
    #[error("it was broken off")]
    Interrupted,
    /// This process no longer owns the task, or the registry is shutting down. The job must not change anything.
    #[error("the task is not ours any more")]
    OwnershipLost,
}

impl From<Rejection> for JobFailure {
    fn from(rejection: Rejection) -> Self {
        use Rejection::{ImageNotFound, TaskCancelled, TaskEnded, TaskLost, TaskNotFound};
        if matches!(rejection, TaskLost | TaskEnded | TaskNotFound) {
            return Self::OwnershipLost;
        }
        Self::Failed(if rejection == TaskCancelled {
            "The task was cancelled.".to_owned()
        } else if rejection == ImageNotFound {
            "The image was deleted during the import.".to_owned()
        } else {
            rejection.to_string()
        })
    }
}

impl From<TransferError> for JobFailure {
    fn from(broken: TransferError) -> Self {
        match broken {
            TransferError::Lost => Self::Interrupted,
            TransferError::Registry(RegistryError::Rejected(rejection)) => rejection.into(),
            TransferError::Registry(_) => Self::OwnershipLost,
            TransferError::WrongSize { .. }
            | TransferError::TooLarge { .. }
            | TransferError::Refused(_)
            | TransferError::Cut { .. }
            | TransferError::Idle(_)
            | TransferError::Store(_)
            | TransferError::Fault(_) => Self::Failed(broken.to_string()),
            TransferError::NotSigned | TransferError::NotExpected => {
                Self::Rejected(broken.to_string())
            }
        }
    }
}

/// Counts the bytes transferred, both for one job and for all jobs.
#[derive(Clone)]
struct TransferCounter {
    job_bytes: Arc<AtomicU64>,
    total_bytes: Counter,
}

impl TransferCounter {
    fn add(&self, bytes: usize) {
        let bytes = bytes as u64;
        self.job_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.total_bytes.inc_by(bytes);
    }
}

/// The execution of one import task by this process.
pub(crate) struct ImportJob {
    services: Arc<Services>,
    id: TaskId,
    image: ImageId,
    /// Whether the job transfers data. False for a location import.
    transfers_data: bool,
    /// Cancelled when the job should stop.
    lost: CancellationToken,
    transferred: TransferCounter,
}

impl ImportJob {
    /// Creates and registers a job for `task`. Returns `None` if the task already has a job in this process.
    pub(crate) fn new(services: &Arc<Services>, task: &Task) -> Option<Self> {
        let lost = CancellationToken::new();
        let mut live = services.data.jobs.running.lock();
        if live.contains_key(&task.id) {
            return None;
        }
        let job = RunningImport {
            image: task.image,
            owner: task.made.owner.clone(),
            transfers_data: transfers_data(task.made.kind),
            is_rolling_back: false,
            lost: lost.clone(),
        };
        live.insert(task.id, job);
        Some(Self {
            services: Arc::clone(services),
            id: task.id,
            image: task.image,
            transfers_data: transfers_data(task.made.kind),
            lost,
            transferred: TransferCounter {
                job_bytes: Arc::default(),
                total_bytes: services.metrics.task_bytes.clone(),
            },
        })
    }

    /// Runs the job until it is committed, rolled back, or abandoned to the task's new owner. The future may be dropped
    /// at any point, which has the same effect as a process exit.
    pub(crate) async fn run(self) {
        let result = match self.claim().await {
            Ok(task) => tokio::select! {
                result = self.work(task) => result,
                // The heartbeat never completes, so the work branch always ends the select.
                () = self.heartbeat() => Err(JobFailure::OwnershipLost),
            },
            Err(failure) => Err(failure),
        };
        let failure = match result {
            Ok(()) => return self.services.metrics.count_task("success"),
            Err(failure) => self.resolve_interruption(failure),
        };
        match failure {
            JobFailure::Failed(message) | JobFailure::Rejected(message) => {
                tracing::info!(task.id = %self.id, image.id = %self.image, message, "a task failed");
                if let Some(job) = self.services.data.jobs.running.lock().get_mut(&self.id) {
                    job.is_rolling_back = true;
                }
                self.services.data.jobs.wake.notify_one();
                self.roll_back(&message).await;
                let task = self.services.registry.read_local().task(self.id);
                let cancelled = task.is_ok_and(|task| task.is_some_and(|t| t.run.cancelled));
                self.services.metrics.count_task(match cancelled {
                    true => "cancelled",
                    false => "failure",
                });
            }
            JobFailure::OwnershipLost | JobFailure::Interrupted => {
                tracing::info!(task.id = %self.id, image.id = %self.image, "a task was given up");
            }
        }
    }

    /// Returns the quotas of the project that owns the task's data.
    async fn quota_limits(&self, task: &Task) -> Result<OwnerQuota, JobFailure> {
        let allowed = self.services.allowed(task.run.owner.as_deref()).await;
        allowed.map_err(|cause| TransferError::Fault(cause.to_string()).into())
    }

    async fn claim(&self) -> Result<Task, JobFailure> {
        match self.services.registry.claim_task(self.id).await {
            Ok(task) => Ok(task),
            Err(RegistryError::Rejected(rejection)) => Err(rejection.into()),
            // The importer will retry the task.
            Err(_) => Err(JobFailure::OwnershipLost),
        }
    }

    /// Periodically renews the task's lease and reports progress. Cancels the job if the registry rejects an update or
    /// closes.
    async fn heartbeat(&self) {
        let config = &self.services.config;
        let lease = config.limits.upload_lease / 3;
        let period = config
            .import
            .progress_interval
            .min(lease)
            .max(INITIAL_RETRY_DELAY);
        loop {
            tokio::time::sleep(period).await;
            let message = self.progress();
            let told = self
                .services
                .registry
                .step_task(self.id, Step::Progress { message });
            let is_lost = matches!(told.await, Err(RegistryError::Rejected(_)));
            if is_lost || self.services.registry.closed().is_some() {
                self.lost.cancel();
                return std::future::pending().await;
            }
        }
    }

    fn progress(&self) -> String {
        if !self.transfers_data {
            return "Reading the data at the location".to_owned();
        }
        format!(
            "Copied {} MiB",
            self.transferred.job_bytes.load(Ordering::Relaxed) >> 20
        )
    }

    /// Records a step of the task, retrying for as long as the registry is unavailable.
    async fn record_step(&self, step: Step) -> Result<Task, JobFailure> {
        self.record_step_within(Bounds::default(), step).await
    }

    /// Records a step of the task, provided that the owner stays within `bounds`. Retries for as long as the registry
    /// is unavailable.
    async fn record_step_within(&self, bounds: Bounds, step: Step) -> Result<Task, JobFailure> {
        let registry = self.services.registry.within(bounds);
        let mut pause = INITIAL_RETRY_DELAY;
        loop {
            match registry.step_task(self.id, step.clone()).await {
                Ok(task) => return Ok(task),
                Err(RegistryError::Rejected(rejection)) => return Err(rejection.into()),
                Err(RegistryError::Fault(_)) => return Err(JobFailure::OwnershipLost),
                Err(RegistryError::Unavailable(_)) => self.back_off(&mut pause).await?,
            }
        }
    }

    /// Sleeps before a retry and doubles the delay. Fails if the registry has stopped.
    async fn back_off(&self, pause: &mut Duration) -> Result<(), JobFailure> {
        if self.services.registry.status().stopped.is_some() {
            return Err(JobFailure::OwnershipLost);
        }
        tokio::time::sleep(*pause).await;
        *pause = (*pause * 2).min(MAX_RETRY_DELAY);
        Ok(())
    }

    /// Replaces an interruption with its cause, as found in the registry. Other failures are returned unchanged.
    fn resolve_interruption(&self, failure: JobFailure) -> JobFailure {
        if !matches!(failure, JobFailure::Interrupted) {
            return failure;
        }
        let view = self.services.registry.read_local();
        let (Ok(task), Ok(image)) = (view.task(self.id), view.image(self.image)) else {
            return JobFailure::OwnershipLost;
        };
        let ours = |task: &Task| {
            task.is_open() && task.run.incarnation == self.services.registry.incarnation()
        };
        match task.filter(ours) {
            None => JobFailure::OwnershipLost,
            Some(task) if task.run.cancelled => Rejection::TaskCancelled.into(),
            Some(_) if image.is_none() => Rejection::ImageNotFound.into(),
            Some(_) => JobFailure::Failed("The import was broken off.".to_owned()),
        }
    }
}

impl Drop for ImportJob {
    fn drop(&mut self) {
        self.services.data.jobs.running.lock().remove(&self.id);
        // Tell the importer that a job slot is free.
        self.services.data.jobs.wake.notify_one();
    }
}
