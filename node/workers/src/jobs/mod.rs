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
//! - `undo` rolls a job back.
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

use glimpse_auth::quotas::Allowed;
use glimpse_data::{
    imports::{Live, moves},
    services::Services,
    upload::pipeline::Broken,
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
const RETRY_FIRST: Duration = Duration::from_millis(100);
/// Maximum retry delay. The delay doubles until it reaches this value.
const RETRY_MOST: Duration = Duration::from_secs(5);

/// The reason why a job did not complete.
#[derive(Debug, thiserror::Error)]
enum Failure {
    /// The job failed and must be rolled back. The message is shown to the user.
    #[error("{0}")]
    Failed(String),
    /// No store may keep this data, so the job must be rolled back even if other stores have accepted it. The message
    /// is shown to the user.
    #[error("{0}")]
    Refused(String),
    /// The job was interrupted through its cancellation token.
    #[error("it was broken off")]
    BrokenOff,
    /// This process no longer owns the task, or the registry is shutting down. The job must not change anything.
    #[error("the task is not ours any more")]
    NotOurs,
}

impl From<Rejection> for Failure {
    fn from(rejection: Rejection) -> Self {
        use Rejection::{ImageNotFound, TaskCancelled, TaskEnded, TaskLost, TaskNotFound};
        if matches!(rejection, TaskLost | TaskEnded | TaskNotFound) {
            return Self::NotOurs;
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

impl From<Broken> for Failure {
    fn from(broken: Broken) -> Self {
        match broken {
            Broken::Lost => Self::BrokenOff,
            Broken::Registry(RegistryError::Rejected(rejection)) => rejection.into(),
            Broken::Registry(_) => Self::NotOurs,
            Broken::WrongSize { .. }
            | Broken::TooLarge { .. }
            | Broken::Refused(_)
            | Broken::Cut { .. }
            | Broken::Idle(_)
            | Broken::Store(_)
            | Broken::Fault(_) => Self::Failed(broken.to_string()),
            Broken::NotSigned | Broken::NotExpected => Self::Refused(broken.to_string()),
        }
    }
}

/// Counts the bytes transferred, both for one job and for all jobs.
#[derive(Clone)]
struct Moved {
    by_job: Arc<AtomicU64>,
    by_all: Counter,
}

impl Moved {
    fn add(&self, bytes: usize) {
        let bytes = bytes as u64;
        self.by_job.fetch_add(bytes, Ordering::Relaxed);
        self.by_all.inc_by(bytes);
    }
}

/// The execution of one import task by this process.
pub(crate) struct Job {
    services: Arc<Services>,
    id: TaskId,
    image: ImageId,
    /// Whether the job transfers data. False for a location import.
    moves: bool,
    /// Cancelled when the job should stop.
    lost: CancellationToken,
    moved: Moved,
}

impl Job {
    /// Creates and registers a job for `task`. Returns `None` if the task already has a job in this process.
    pub(crate) fn new(services: &Arc<Services>, task: &Task) -> Option<Self> {
        let lost = CancellationToken::new();
        let mut live = services.data.jobs.live.lock();
        if live.contains_key(&task.id) {
            return None;
        }
        let job = Live {
            image: task.image,
            owner: task.made.owner.clone(),
            moves: moves(task.made.kind),
            undoing: false,
            lost: lost.clone(),
        };
        live.insert(task.id, job);
        Some(Self {
            services: Arc::clone(services),
            id: task.id,
            image: task.image,
            moves: moves(task.made.kind),
            lost,
            moved: Moved {
                by_job: Arc::default(),
                by_all: services.metrics.task_bytes.clone(),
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
                () = self.keep() => Err(Failure::NotOurs),
            },
            Err(failure) => Err(failure),
        };
        let failure = match result {
            Ok(()) => return self.services.metrics.count_task("success"),
            Err(failure) => self.explain(failure),
        };
        match failure {
            Failure::Failed(message) | Failure::Refused(message) => {
                tracing::info!(task.id = %self.id, image.id = %self.image, message, "a task failed");
                if let Some(job) = self.services.data.jobs.live.lock().get_mut(&self.id) {
                    job.undoing = true;
                }
                self.services.data.jobs.wake.notify_one();
                self.undo(&message).await;
                let task = self.services.registry.read_local().task(self.id);
                let cancelled = task.is_ok_and(|task| task.is_some_and(|t| t.run.cancelled));
                self.services.metrics.count_task(match cancelled {
                    true => "cancelled",
                    false => "failure",
                });
            }
            Failure::NotOurs | Failure::BrokenOff => {
                tracing::info!(task.id = %self.id, image.id = %self.image, "a task was given up");
            }
        }
    }

    /// Returns the quotas of the project that owns the task's data.
    async fn allowed(&self, task: &Task) -> Result<Allowed, Failure> {
        let allowed = self.services.allowed(task.run.owner.as_deref()).await;
        allowed.map_err(|cause| Broken::Fault(cause.to_string()).into())
    }

    async fn claim(&self) -> Result<Task, Failure> {
        match self.services.registry.claim_task(self.id).await {
            Ok(task) => Ok(task),
            Err(RegistryError::Rejected(rejection)) => Err(rejection.into()),
            // The importer will retry the task.
            Err(_) => Err(Failure::NotOurs),
        }
    }

    /// Periodically renews the task's lease and reports progress. Cancels the job if the registry rejects an update or
    /// closes.
    async fn keep(&self) {
        let config = &self.services.config;
        let lease = config.limits.upload_lease / 3;
        let period = config.import.progress_interval.min(lease).max(RETRY_FIRST);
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
        if !self.moves {
            return "Reading the data at the location".to_owned();
        }
        format!(
            "Copied {} MiB",
            self.moved.by_job.load(Ordering::Relaxed) >> 20
        )
    }

    /// Records a step of the task, retrying for as long as the registry is unavailable.
    async fn step(&self, step: Step) -> Result<Task, Failure> {
        self.step_within(Bounds::default(), step).await
    }

    /// Records a step of the task, provided that the owner stays within `bounds`. Retries for as long as the registry
    /// is unavailable.
    async fn step_within(&self, bounds: Bounds, step: Step) -> Result<Task, Failure> {
        let registry = self.services.registry.within(bounds);
        let mut pause = RETRY_FIRST;
        loop {
            match registry.step_task(self.id, step.clone()).await {
                Ok(task) => return Ok(task),
                Err(RegistryError::Rejected(rejection)) => return Err(rejection.into()),
                Err(RegistryError::Fault(_)) => return Err(Failure::NotOurs),
                Err(RegistryError::Unavailable(_)) => self.pause(&mut pause).await?,
            }
        }
    }

    /// Sleeps before a retry and doubles the delay. Fails if the registry has stopped.
    async fn pause(&self, pause: &mut Duration) -> Result<(), Failure> {
        if self.services.registry.status().stopped.is_some() {
            return Err(Failure::NotOurs);
        }
        tokio::time::sleep(*pause).await;
        *pause = (*pause * 2).min(RETRY_MOST);
        Ok(())
    }

    /// Replaces an interruption with its cause, as found in the registry. Other failures are returned unchanged.
    fn explain(&self, failure: Failure) -> Failure {
        if !matches!(failure, Failure::BrokenOff) {
            return failure;
        }
        let view = self.services.registry.read_local();
        let (Ok(task), Ok(image)) = (view.task(self.id), view.image(self.image)) else {
            return Failure::NotOurs;
        };
        let ours = |task: &Task| {
            task.is_open() && task.run.incarnation == self.services.registry.incarnation()
        };
        match task.filter(ours) {
            None => Failure::NotOurs,
            Some(task) if task.run.cancelled => Rejection::TaskCancelled.into(),
            Some(_) if image.is_none() => Rejection::ImageNotFound.into(),
            Some(_) => Failure::Failed("The import was broken off.".to_owned()),
        }
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        self.services.data.jobs.live.lock().remove(&self.id);
        // Tell the importer that a job slot is free.
        self.services.data.jobs.wake.notify_one();
    }
}
