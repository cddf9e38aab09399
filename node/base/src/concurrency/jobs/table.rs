//! Decides which jobs get a place in a queue, and which get a permit.

use std::{any::Any, sync::Arc};

use tokio::{sync::Notify, time::Instant};

use super::{Job, JobError, Priority};

/// The number of permits that each kind has for its background jobs.
const BACKGROUND_PERMITS: usize = 2;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    /// The job neither has nor wants a permit.
    Idle,
    Waiting,
    /// The job has a permit of this priority. It keeps that one if it is raised, so that raising cannot evade a limit.
    Running(Priority),
    Ended(Instant),
}

pub(super) struct Row {
    id: u64,
    pub(super) job: Job,
    pub(super) state: State,
    /// What a caller gets who joins the job, or `None` if the job has been forgotten.
    progress: Option<Box<dyn Any + Send + Sync>>,
    granted: Arc<Notify>,
}

impl Row {
    fn has_ended(&self) -> bool {
        matches!(self.state, State::Ended(_))
    }

    fn has_key(&self, queue: &str, key: &str) -> bool {
        self.job.key == key && self.job.kind.queue() == queue
    }

    fn is_obsolete(&self) -> bool {
        matches!(self.state, State::Ended(time) if time.elapsed() >= self.job.kind.retry_delay)
    }
}

#[derive(Default)]
pub(super) struct Table {
    /// In the order in which waiting jobs get their permits.
    rows: Vec<Row>,
    next_id: u64,
}

impl Table {
    pub(super) fn row(&mut self, id: u64) -> Option<&mut Row> {
        self.rows.iter_mut().find(|row| row.id == id)
    }

    /// Finds an equal job whose progress `accept` takes, and raises its priority.
    pub(super) fn join<P>(
        &mut self,
        job: &Job,
        accept: impl Fn(&dyn Any, bool) -> Option<P>,
    ) -> Option<P> {
        self.rows.retain(|row| !row.is_obsolete());
        for row in &mut self.rows {
            if row.has_key(job.kind.queue(), &job.key)
                && let Some(progress) = row.progress.as_deref()
                && let Some(accepted) = accept(progress, row.has_ended())
            {
                if job.priority > row.job.priority {
                    row.job.priority = job.priority;
                    let kind = row.job.kind.name.clone();
                    self.grant_permits(&kind);
                }
                return Some(accepted);
            }
        }
        None
    }

    /// Adds a job. Returns its ID, and what wakes it when it gets a permit.
    pub(super) fn add(
        &mut self,
        job: Job,
        progress: Box<dyn Any + Send + Sync>,
    ) -> Result<(u64, Arc<Notify>), JobError> {
        if !self.has_room_for(&job) {
            return Err(JobError::Full);
        }

        // The new job replaces the failure of an equal one. In a full queue, all failures make room for it.
        let queue = job.kind.queue();
        let is_in_queue = |row: &Row| row.job.kind.queue() == queue;
        let is_full =
            self.rows.iter().filter(|row| is_in_queue(row)).count() >= job.kind.max_queued;
        self.rows.retain(|row| {
            !(row.has_ended() && is_in_queue(row) && (is_full || row.job.key == job.key))
        });

        self.next_id += 1;
        let granted = Arc::new(Notify::new());
        self.rows.push(Row {
            id: self.next_id,
            job,
            state: State::Idle,
            progress: Some(progress),
            granted: Arc::clone(&granted),
        });
        Ok((self.next_id, granted))
    }

    fn has_room_for(&self, job: &Job) -> bool {
        let mut queued = Vec::new();
        for row in &self.rows {
            if !row.has_ended() && row.job.kind.queue() == job.kind.queue() {
                queued.push(&row.job);
            }
        }
        let places = job.kind.max_queued;
        if queued.len() >= places {
            return false;
        }

        let (background, awaited): (Vec<&Job>, Vec<&Job>) = queued
            .iter()
            .copied()
            .partition(|other| other.priority == Priority::Background);
        match job.priority {
            // It may be raised later, so it also needs room in the project's share of the whole queue.
            Priority::Background => {
                fits(job, &background, places.div_ceil(4)) && fits(job, &queued, places)
            }
            Priority::Normal => fits(job, &awaited, places),
            Priority::Urgent => true,
        }
    }

    pub(super) fn forget(&mut self, queue: &str, key: &str) {
        for row in &mut self.rows {
            if row.has_key(queue, key) {
                row.progress = None;
            }
        }
    }

    pub(super) fn set_state(&mut self, id: u64, state: State) {
        if let Some(row) = self.row(id) {
            row.state = state;
            let kind = row.job.kind.name.clone();
            self.rows.retain(|row| !row.is_obsolete());
            self.grant_permits(&kind);
        }
    }

    fn grant_permits(&mut self, kind: &str) {
        while let Some(row) = self.next_to_run(kind).and_then(|id| self.row(id)) {
            row.state = State::Running(row.job.priority);
            row.granted.notify_one();

            // The project has had its turn, so its jobs go to the end. The sort keeps their order.
            let project = row.job.project.clone();
            self.rows
                .sort_by_key(|row| row.job.kind.name == kind && row.job.project == project);
        }
    }

    /// Returns the first waiting job of this kind for which there is a permit.
    fn next_to_run(&self, kind: &str) -> Option<u64> {
        let rows = self.rows.iter().filter(|row| row.job.kind.name == kind);
        for priority in [Priority::Urgent, Priority::Normal, Priority::Background] {
            let running = rows
                .clone()
                .filter(|row| row.state == State::Running(priority));
            let running = Vec::from_iter(running.map(|row| &row.job));
            for row in rows.clone() {
                let permits = match priority {
                    Priority::Background => BACKGROUND_PERMITS,
                    Priority::Normal => row.job.kind.max_running,
                    Priority::Urgent => usize::MAX,
                };
                if row.state == State::Waiting
                    && row.job.priority == priority
                    && fits(&row.job, &running, permits)
                {
                    return Some(row.id);
                }
            }
        }
        None
    }
}

/// Returns true if `job` can be added to `others` within `limit`, and within its project's half of that.
fn fits(job: &Job, others: &[&Job], limit: usize) -> bool {
    let own = others.iter().filter(|other| other.project == job.project);
    others.len() < limit && (job.project.is_none() || own.count() < limit.div_ceil(2))
}
