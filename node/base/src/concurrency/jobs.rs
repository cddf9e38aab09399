//! One table for the jobs that compute something which several callers may want, and which can be computed again.
//!
//! Equal jobs are joined. Each [`Kind`] has a bounded queue and a number of permits. One project gets at most half of
//! either, rounded up, and projects take turns for the permits. A failure is the answer until its retry delay has passed.
//!
//! A job takes its permit itself, with [`Turn::acquire`], so that it holds none while it waits for another node.

mod table;
#[cfg(test)]
mod tests;

use std::{any::Any, borrow::Cow, sync::Arc, time::Duration};

use futures_util::{FutureExt as _, future::BoxFuture};
use parking_lot::Mutex;
use tokio::sync::{Notify, futures::Notified, watch};

use self::table::{State, Table};

/// The limits that the jobs of one kind share.
#[derive(Debug, Clone)]
pub struct Kind {
    /// Tells this kind from all others.
    pub name: Cow<'static, str>,
    /// The number of permits for jobs of normal priority.
    pub max_running: usize,
    /// How many jobs may be in the queue, including those that run or have failed.
    pub max_queued: usize,
    /// The name of the queue, if other kinds use it too.
    pub shared_queue: Option<&'static str>,
    /// How long a failed job is not repeated, unless its place in the queue is needed.
    pub retry_delay: Duration,
}

impl Kind {
    /// Returns a kind that has its own queue, and whose failed jobs can be repeated at once.
    pub const fn new(name: &'static str, max_running: usize, max_queued: usize) -> Self {
        Self {
            name: Cow::Borrowed(name),
            max_running,
            max_queued,
            shared_queue: None,
            retry_delay: Duration::ZERO,
        }
    }

    /// Sets the retry delay.
    pub const fn with_retry_delay(mut self, delay: Duration) -> Self {
        self.retry_delay = delay;
        self
    }

    fn queue(&self) -> &str {
        self.shared_queue.unwrap_or(&self.name)
    }
}

/// How soon a job is needed. The highest priority of its callers applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Priority {
    /// Nobody waits. Such jobs get a quarter of the queue, and two permits of their own.
    Background,
    /// A caller waits.
    Normal,
    /// A caller waits whose number something else limits. The job needs only a place in the queue.
    Urgent,
}

/// What the table knows about a job.
#[derive(Debug, Clone)]
pub struct Job {
    /// The job's limits.
    pub kind: Kind,
    /// Jobs with the same key and queue are equal.
    pub key: String,
    /// The project whose share the job uses, or `None` if no shares apply.
    pub project: Option<String>,
    /// The priority that this caller needs.
    pub priority: Priority,
}

/// Why a job has no result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum JobError {
    /// The queue is full, or the project's share of it.
    #[error("too many jobs wait for their turn")]
    Full,
    /// The job has panicked, or has failed and has no error type of its own.
    #[error("the job has failed")]
    Failed,
}

/// The jobs that are running, are waiting or have failed recently.
#[derive(Default)]
pub struct Jobs(Arc<Shared>);

#[derive(Default)]
struct Shared {
    table: Mutex<Table>,
    job_ended: Notify,
}

impl Jobs {
    /// Joins an equal job, or else starts `work` in a task. The job continues if the returned future is dropped.
    ///
    /// No success is remembered, so `work` should first look whether an equal job has just stored its result.
    pub fn run<T, E, F>(
        &self,
        job: Job,
        work: impl FnOnce(Arc<Turn>) -> F,
    ) -> BoxFuture<'static, Result<T, E>>
    where
        T: Clone + Send + Sync + 'static,
        E: From<JobError> + Clone + Send + Sync + 'static,
        F: Future<Output = Result<T, E>> + Send + 'static,
    {
        let (sender, receiver) = watch::channel(None::<Result<T, E>>);
        let (mut receiver, turn) = match self.join_or_add(job, receiver, |_, _| true) {
            Ok(found) => found,
            Err(error) => return std::future::ready(Err(error.into())).boxed(),
        };

        if let Some(turn) = turn {
            let turn = Arc::new(turn);
            let work = work(Arc::clone(&turn)).boxed();
            super::spawn(crate::trace::propagate(async move {
                let result = work.await;
                // The job ends first, so that a caller who gets the result and asks again does not join it.
                if result.is_ok() {
                    turn.skip_retry_delay();
                }
                drop(turn);
                sender.send_replace(Some(result));
            }));
        }

        Box::pin(async move {
            let ended = receiver.wait_for(Option::is_some).await;
            let result = ended.ok().and_then(|result| (*result).clone());
            result.unwrap_or_else(|| Err(JobError::Failed.into()))
        })
    }

    /// Joins an equal job and returns its `progress`. Otherwise adds the job, and also returns the turn with which the
    /// caller must run it. This is for jobs whose callers need more than the result.
    ///
    /// `can_join` gets the progress of an equal job, and whether that job has ended.
    pub fn join_or_add<P: Any + Clone + Send + Sync>(
        &self,
        job: Job,
        progress: P,
        can_join: impl Fn(&P, bool) -> bool,
    ) -> Result<(P, Option<Turn>), JobError> {
        let mut table = self.0.table.lock();
        let joined = table.join(&job, |other, has_ended| {
            let other = other.downcast_ref::<P>()?;
            can_join(other, has_ended).then(|| other.clone())
        });
        if let Some(joined) = joined {
            return Ok((joined, None));
        }

        let (id, granted) = table.add(job, Box::new(progress.clone()))?;
        let jobs = Arc::clone(&self.0);
        Ok((progress, Some(Turn { jobs, id, granted })))
    }

    /// Keeps later callers from joining the jobs with this key, whether they run or have failed.
    pub fn forget(&self, queue: &str, key: &str) {
        self.0.table.lock().forget(queue, key);
    }

    /// Returns a future that completes when the next job ends, which may make room in a full queue.
    pub fn job_ended(&self) -> Notified<'_> {
        self.0.job_ended.notified()
    }
}

/// A job's place in the table. Dropping it ends the job, frees its permit and begins its retry delay.
pub struct Turn {
    jobs: Arc<Shared>,
    id: u64,
    granted: Arc<Notify>,
}

impl Turn {
    /// Waits until the job has a permit.
    pub async fn acquire(&self) {
        if !self.has_permit() {
            self.jobs.table.lock().set_state(self.id, State::Waiting);
        }
        while !self.has_permit() {
            self.granted.notified().await;
        }
    }

    /// Gives up the job's permit, if it has one.
    pub fn release(&self) {
        self.jobs.table.lock().set_state(self.id, State::Idle);
    }

    /// Returns true if the job has a permit.
    pub fn has_permit(&self) -> bool {
        let mut table = self.jobs.table.lock();
        let row = table.row(self.id);
        row.is_some_and(|row| matches!(row.state, State::Running(_)))
    }

    /// Returns the highest priority of the job's callers so far.
    pub fn priority(&self) -> Priority {
        let mut table = self.jobs.table.lock();
        let row = table.row(self.id);
        row.map_or(Priority::Normal, |row| row.job.priority)
    }

    /// Lets an equal job start as soon as this one has ended.
    pub fn skip_retry_delay(&self) {
        if let Some(row) = self.jobs.table.lock().row(self.id) {
            row.job.kind.retry_delay = Duration::ZERO;
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let ended = State::Ended(tokio::time::Instant::now());
        self.jobs.table.lock().set_state(self.id, ended);
        self.jobs.job_ended.notify_waiters();
    }
}
