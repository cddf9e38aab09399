//! Executes the import tasks that are recorded in the registry.
//!
//! Each job runs in its own Tokio task, which the importer (`importer.rs`) spawns and detaches. The job claims the
//! registry task, resumes from its last recorded step, and records each further step. A killed process therefore leaves
//! only a task that can be resumed. A crash may leave an object that was written to a store but not recorded in the
//! task. It is under the image's key, which nothing else may use while the task holds the image, and is removed before
//! the write is repeated, or during rollback. The objects that an earlier process has recorded are confirmed before the
//! commit (`glimpse_data::copies::handover`).
//!
//! - `work` runs the steps in order.
//! - `fetch` downloads external data into staging, and `region` does so from another image service.
//! - `checksums` verifies the digests of the request.
//! - `plugins` transforms staged data.
//! - `early_hashes` hashes the data during those steps.
//! - `fill` writes data to one store.
//! - `put` is the write path shared by all of them.
//! - `handover` leaves a job to a healthier member.
//! - `rollback` rolls a job back.
//! - `locate` adds a location without moving data.

mod checksums;
mod convert;
mod decompress;
mod early_hashes;
mod fetch;
mod fill;
pub(crate) mod handover;
mod locate;
mod plugins;
mod put;
mod region;
pub(crate) mod remote_image;
mod rollback;
mod sparse_file;
mod work;

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use backon::{ExponentialBuilder, Retryable as _};
use glimpse_auth::quotas::OwnerQuota;
use glimpse_base::ImageId;
use glimpse_data::{
    imports::{RunningImport, transfers_data},
    pipeline::TransferError,
    services::Services,
};
use glimpse_model::{image::Bounds, import::TaskId};
use glimpse_registry::{
    Error as RegistryError,
    outcome::Rejection,
    task::{Step, Task},
};
use tokio_util::sync::CancellationToken;

use crate::metrics::WorkerMetrics;

/// The minimum time between two progress reports.
const MIN_PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// The delays between retries while the registry or a store is unavailable. A job keeps retrying for as long as the
/// node runs.
const RETRY_BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(100))
    .with_max_delay(Duration::from_secs(5))
    .without_max_times();

/// The reason why a job did not complete.
#[derive(Debug, thiserror::Error)]
pub(crate) enum JobFailure {
    /// The job failed and must be rolled back. The message is shown to the user.
    #[error("{0}")]
    Failed(String),
    /// No store may keep this data, so the job must be rolled back even if other stores have accepted it. The message
    /// is shown to the user.
    #[error("{0}")]
    Rejected(String),
    /// The job was interrupted through its cancellation token.
    #[error("the task was interrupted")]
    Interrupted,
    /// This process no longer owns the task, or the registry is shutting down. The job must not change anything.
    #[error("this node no longer owns the task")]
    OwnershipLost,
}

fn job_failure(message: impl ToString) -> JobFailure {
    JobFailure::Failed(message.to_string())
}

impl From<Rejection> for JobFailure {
    fn from(rejection: Rejection) -> Self {
        use Rejection::{ImageNotFound, TaskCancelled, TaskEnded, TaskLost, TaskNotFound};
        if matches!(rejection, TaskLost | TaskEnded | TaskNotFound) {
            Self::OwnershipLost
        } else if rejection == TaskCancelled {
            job_failure("The task was cancelled.")
        } else if rejection == ImageNotFound {
            job_failure("The image was deleted during the import.")
        } else {
            job_failure(rejection)
        }
    }
}

impl From<RegistryError> for JobFailure {
    fn from(error: RegistryError) -> Self {
        match error {
            RegistryError::Rejected(rejection) => rejection.into(),
            // Give up the job without rolling it back. The task stays open, so the importer will start it again.
            RegistryError::Unavailable(_) | RegistryError::Fault(_) => Self::OwnershipLost,
        }
    }
}

impl From<TransferError> for JobFailure {
    fn from(error: TransferError) -> Self {
        match error {
            TransferError::Lost => Self::Interrupted,
            TransferError::Registry(error) => error.into(),
            TransferError::WrongSize { .. }
            | TransferError::TooLarge { .. }
            | TransferError::Refused(_)
            | TransferError::Cut { .. }
            | TransferError::Idle(_)
            | TransferError::Store(_)
            | TransferError::TooFewCopies { .. }
            | TransferError::Fault(_) => Self::Failed(error.to_string()),
            TransferError::NotSigned | TransferError::NotExpected => {
                Self::Rejected(error.to_string())
            }
        }
    }
}

/// One import task from the registry, while this process executes it.
pub(crate) struct ImportJob {
    services: Arc<Services>,
    id: TaskId,
    image: ImageId,
    /// Whether the job transfers data. False for a location import.
    transfers_data: bool,
    /// Cancelled when the job should stop.
    lost: CancellationToken,
    /// The bytes that this job has transferred, for its progress message.
    job_bytes: Arc<AtomicU64>,
    /// The value that `job_bytes` will reach in the current step, or 0 if that is unknown.
    expected_bytes: Arc<AtomicU64>,
    /// The hashes of the data that this job has staged, if it has computed them.
    early_hashes: parking_lot::Mutex<Option<early_hashes::EarlyHashes>>,
}

impl ImportJob {
    /// Creates and registers a job for `task`. Returns `None` if the task already has a job in this process.
    pub(crate) fn new(services: &Arc<Services>, task: &Task) -> Option<Self> {
        let lost = CancellationToken::new();
        let mut live = services.data.workers.imports.running.lock();
        if live.contains_key(&task.id) {
            return None;
        }
        let job_bytes = Arc::default();
        let expected_bytes = Arc::default();
        let job = RunningImport {
            image: task.image,
            owner: task.made.owner.clone(),
            transfers_data: transfers_data(task.made.kind),
            is_rolling_back: false,
            is_hashing_snapshot: false,
            lost: lost.clone(),
            bytes: Arc::clone(&job_bytes),
            expected_bytes: Arc::clone(&expected_bytes),
        };
        live.insert(task.id, job);
        Some(Self {
            services: Arc::clone(services),
            id: task.id,
            image: task.image,
            transfers_data: transfers_data(task.made.kind),
            lost,
            job_bytes,
            expected_bytes,
            early_hashes: parking_lot::Mutex::new(None),
        })
    }

    /// Runs the job until it is committed, rolled back, or abandoned to the task's new owner. The future may be dropped
    /// at any point, which has the same effect as a process exit.
    pub(crate) async fn run(self) {
        // A job that this node takes despite a fault is one that no other node wanted.
        let may_leave = !self.has_better_peer();
        let result = match self.services.registry.claim_task(self.id).await {
            Ok(task) => tokio::select! {
                result = self.run_steps(task) => result,
                // The heartbeat never completes, so this branch is never taken. It only runs alongside the work.
                () = self.send_heartbeats() => Err(JobFailure::OwnershipLost),
                () = self.wait_until_stalled(), if may_leave => Err(JobFailure::OwnershipLost),
            },
            Err(error) => Err(error.into()),
        };
        let failure = match result {
            Ok(()) => {
                let metrics = self.services.metrics.group::<WorkerMetrics>();
                return metrics.count_task("success");
            }
            Err(JobFailure::Failed(_)) if may_leave && self.has_better_peer() => {
                JobFailure::OwnershipLost
            }
            Err(failure) => self.find_interruption_cause(failure),
        };
        match failure {
            JobFailure::Failed(message) | JobFailure::Rejected(message) => {
                tracing::info!(task.id = %self.id, image.id = %self.image, cause = message, "a task failed");
                let imports = &self.services.data.workers.imports;
                if let Some(job) = imports.running.lock().get_mut(&self.id) {
                    job.is_rolling_back = true;
                }
                imports.wake.notify_one();
                self.roll_back(&message).await;
                let task = self.services.registry.read_local().task(self.id);
                let cancelled = task.is_ok_and(|task| task.is_some_and(|t| t.run.cancelled));
                let outcome = if cancelled { "cancelled" } else { "failure" };
                let metrics = self.services.metrics.group::<WorkerMetrics>();
                metrics.count_task(outcome);
            }
            JobFailure::OwnershipLost | JobFailure::Interrupted => {
                tracing::info!(task.id = %self.id, image.id = %self.image, "stopped working on a task");
            }
        }
    }

    /// Returns the quotas of the project that owns the task's data.
    async fn quota_limits(&self, task: &Task) -> Result<OwnerQuota, JobFailure> {
        let allowed = self.services.allowed(task.run.owner.as_deref()).await;
        allowed.map_err(|cause| TransferError::Fault(cause.to_string()).into())
    }

    /// Runs `work`, unless the job is cancelled first.
    async fn unless_cancelled<T>(&self, work: impl Future<Output = T>) -> Result<T, JobFailure> {
        let done = self.lost.run_until_cancelled(work).await;
        done.ok_or(JobFailure::Interrupted)
    }

    /// Periodically renews the task's lease and reports progress. Cancels the job if the registry rejects an update or
    /// closes.
    async fn send_heartbeats(&self) {
        let config = &self.services.config;
        let registry = &self.services.registry;
        let lease = config.limits.upload_lease / 3;
        let period = config.import.progress_interval.min(lease);
        loop {
            tokio::time::sleep(period.max(MIN_PROGRESS_INTERVAL)).await;
            let message = self.progress_message();
            let reported = registry.step_task(self.id, Step::Progress { message });
            let is_lost = matches!(reported.await, Err(RegistryError::Rejected(_)));
            if is_lost || registry.closed().is_some() {
                self.lost.cancel();
                return std::future::pending().await;
            }
        }
    }

    fn add_transferred_bytes(&self, bytes: usize) {
        self.job_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        let metrics = self.services.metrics.group::<WorkerMetrics>();
        metrics.task_bytes.inc_by(bytes as u64);
    }

    fn progress_message(&self) -> String {
        if !self.transfers_data {
            return "Reading the data at the location".to_owned();
        }
        let bytes = self.job_bytes.load(Ordering::Relaxed);
        format!("Copied {} MiB", bytes >> 20)
    }

    /// Records a step of the task, retrying for as long as the registry is unavailable.
    async fn record_step(&self, step: Step) -> Result<Task, JobFailure> {
        self.record_step_within_quota(Bounds::default(), step).await
    }

    /// Records a step of the task, provided that the project that owns the image stays within the quotas in `bounds`.
    /// Retries for as long as the registry is unavailable.
    async fn record_step_within_quota(
        &self,
        bounds: Bounds,
        step: Step,
    ) -> Result<Task, JobFailure> {
        let registry = self.services.registry.within(bounds);
        let record = || registry.step_task(self.id, step.clone());
        Ok(self.retry_while_registry_unavailable(record).await?)
    }

    /// Ends the task, retrying for as long as the registry is unavailable.
    async fn end_task(&self, success: bool, message: &str) -> Result<Task, RegistryError> {
        let registry = &self.services.registry;
        let end = || registry.end_task(self.id, success, message.to_owned());
        self.retry_while_registry_unavailable(end).await
    }

    /// Repeats a command for as long as the registry is unavailable but has not stopped.
    async fn retry_while_registry_unavailable<F>(
        &self,
        command: impl FnMut() -> F,
    ) -> Result<Task, RegistryError>
    where
        F: Future<Output = Result<Task, RegistryError>>,
    {
        let is_transient = |error: &RegistryError| {
            matches!(error, RegistryError::Unavailable(_)) && self.is_registry_running()
        };
        command.retry(RETRY_BACKOFF).when(is_transient).await
    }

    fn is_registry_running(&self) -> bool {
        self.services.registry.status().stopped.is_none()
    }

    /// Returns true if the task is open and claimed by this process.
    fn owns_task(&self, task: &Task) -> bool {
        task.is_open() && task.run.incarnation == self.services.registry.incarnation()
    }

    /// Turns `JobFailure::Interrupted` into the reason that the registry shows: the task was cancelled or taken over,
    /// or the image was deleted. Other failures are returned unchanged.
    fn find_interruption_cause(&self, failure: JobFailure) -> JobFailure {
        if !matches!(failure, JobFailure::Interrupted) {
            return failure;
        }
        let view = self.services.registry.read_local();
        let (Ok(task), Ok(image)) = (view.task(self.id), view.image(self.image)) else {
            return JobFailure::OwnershipLost;
        };
        match task.filter(|task| self.owns_task(task)) {
            None => JobFailure::OwnershipLost,
            Some(task) if task.run.cancelled => Rejection::TaskCancelled.into(),
            Some(_) if image.is_none() => Rejection::ImageNotFound.into(),
            Some(_) => job_failure("The import was interrupted."),
        }
    }
}

impl Drop for ImportJob {
    fn drop(&mut self) {
        let imports = &self.services.data.workers.imports;
        imports.running.lock().remove(&self.id);
        // Tell the importer that a job slot is free.
        imports.wake.notify_one();
    }
}
