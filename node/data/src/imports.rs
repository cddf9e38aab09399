//! Tracks the imports that run on this node, so that the API can cancel them and the importer can limit them.

use std::{
    collections::HashMap,
    sync::{Arc, atomic::AtomicU64},
    time::{Duration, Instant},
};

use glimpse_auth::Context;
use glimpse_base::ImageId;
use glimpse_model::import::TaskId;
use glimpse_registry::task::TaskKind;
use http::HeaderValue;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// The key of a task's input that is true if an admin has asked for a URL on the node's own networks. No request can set
/// it.
pub const INTERNAL_SOURCE: &str = "internal_source";

/// The import jobs running in this process.
#[derive(Default)]
pub struct ImportJobs {
    /// Wakes the importer, for example when a task is created or has to be stopped.
    pub wake: Notify,
    /// The jobs that are running on this node, by task.
    pub running: Mutex<HashMap<TaskId, RunningImport>>,
    /// For each task that needs a user's token to fetch its data: when it was stored, and the user with that token.
    /// Tokens are never persisted.
    pub callers: Mutex<HashMap<TaskId, (Instant, Caller)>>,
}

/// The state of a running import job that the API and the importer can see.
pub struct RunningImport {
    /// The image that the job works on.
    pub image: ImageId,
    /// The project that owns the task.
    pub owner: Option<String>,
    /// Whether the job copies data into a store. A location import only reads data, possibly for a long time.
    pub transfers_data: bool,
    /// Whether the job has failed and is only waiting to complete its rollback.
    pub is_rolling_back: bool,
    /// Whether the job only has the hashes of an active image in Ceph left to compute, which has a limit of its own.
    pub is_hashing_snapshot: bool,
    /// Cancelled to interrupt the job.
    pub lost: CancellationToken,
    /// The bytes that the job has transferred in its current step: fetching the data, or writing it to the stores.
    pub bytes: Arc<AtomicU64>,
    /// The bytes that the current step will transfer, or 0 if that is unknown.
    pub expected_bytes: Arc<AtomicU64>,
}

impl ImportJobs {
    /// Counts the running jobs that share a concurrency limit with `kind`. Jobs in rollback are excluded, since they
    /// may be waiting for an unavailable store in order to remove their data.
    pub fn running(&self, kind: TaskKind) -> usize {
        self.count_running_jobs(kind, |_| true)
    }

    /// Counts the running jobs of project `owner` that share a concurrency limit with `kind`, excluding jobs in
    /// rollback.
    pub fn running_of(&self, kind: TaskKind, owner: Option<&str>) -> usize {
        self.count_running_jobs(kind, |job| job.owner.as_deref() == owner)
    }

    fn count_running_jobs(&self, kind: TaskKind, wanted: impl Fn(&RunningImport) -> bool) -> usize {
        let live = self.running.lock();
        let shares_limit = |job: &&RunningImport| {
            !job.is_rolling_back
                && !job.is_hashing_snapshot
                && job.transfers_data == transfers_data(kind)
        };
        let counted = live.values().filter(shares_limit);
        counted.filter(|job| wanted(job)).count()
    }

    /// Returns true if this process is running a job for the task.
    pub fn is_live(&self, id: TaskId) -> bool {
        self.running.lock().contains_key(&id)
    }

    /// Interrupts the task's job. The job looks up the reason in the registry.
    pub fn end_task(&self, id: TaskId) {
        if let Some(job) = self.running.lock().get(&id) {
            job.lost.cancel();
        }
    }

    /// Interrupts all jobs of a deleted image.
    pub(crate) fn end_image(&self, id: ImageId) {
        for job in self.running.lock().values() {
            if job.image == id {
                job.lost.cancel();
            }
        }
    }

    /// Keeps the user and token that a task will need to fetch its data. Call it before creating the task.
    pub fn keep_caller(&self, id: TaskId, caller: Caller) {
        self.callers.lock().insert(id, (Instant::now(), caller));
    }

    /// Returns true if this process holds the user and token for a task.
    pub fn has_caller(&self, id: TaskId) -> bool {
        self.callers.lock().contains_key(&id)
    }

    /// Discards the user and token that were kept for a task.
    pub fn forget_caller(&self, id: TaskId) {
        self.callers.lock().remove(&id);
    }

    /// Discards the users and tokens kept for tasks that have ended or were never created. `is_open` returns whether a
    /// task is still open, or `None` if it does not exist.
    pub fn forget_callers(&self, is_open: impl Fn(TaskId) -> Option<bool>) {
        self.callers.lock().retain(|id, (since, _)| {
            is_open(*id).unwrap_or_else(|| since.elapsed() < UNUSED_TOKEN_TTL)
        });
    }
}

/// Returns whether a task of this kind copies image data into a store.
pub fn transfers_data(kind: TaskKind) -> bool {
    match kind {
        TaskKind::ApiImageImport | TaskKind::Import => true,
        TaskKind::LocationImport => false,
    }
}

/// How long a caller's token is kept for a task that does not exist. After this time, the client is assumed to have
/// disconnected before the task was created.
const UNUSED_TOKEN_TTL: Duration = Duration::from_secs(60);

/// The user who requested a task.
#[derive(Clone)]
pub struct Caller {
    /// The user's Keystone token.
    pub token: HeaderValue,
    /// The user's authorization context on this service.
    pub context: Context,
}
