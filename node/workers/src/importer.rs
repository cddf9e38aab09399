//! The importer runs the registry's import tasks as jobs, up to a concurrency limit, and expires the records of
//! finished tasks. Tasks left unfinished by a killed process are resumed by the next one.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use glimpse_base::Timestamp;
use glimpse_data::{peers::reports, services::Services, stores::location_repair::has_no_driver};
use glimpse_model::{image::Location, import::TaskId};
use glimpse_registry::{
    View,
    cluster::Node,
    task::{Source, Task, TaskKind},
};
use glimpse_store::Listed;
use tokio::{
    task::JoinSet,
    time::{Duration, Instant, timeout},
};

use crate::{
    Progress, Report, StepError, Worker,
    abandoned_imports::fail_abandoned_imports,
    framework::pass_schedule::PassSchedule,
    jobs::{ImportJob, handover::LeftTasks},
};

/// How often to poll for tasks. A task created on this node wakes the importer immediately.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a node that lacks a task's stores leaves the task to other sites, before it claims the task and fails it.
const OTHER_SITE_WAIT: Duration = Duration::from_secs(600);
/// Maximum number of task records to expire in one step.
const MAX_EXPIRED_PER_STEP: usize = 256;

/// The worker that runs import jobs. Dropping it aborts its jobs as if the process were killed, and the next process
/// resumes them.
pub struct Importer {
    services: Arc<Services>,
    jobs: JoinSet<()>,
    /// The schedule of the sweeps of staging.
    schedule: PassSchedule,
    /// When to next search for imports that Glance has abandoned.
    abandoned_searches: PassSchedule,
    /// Staged files that the last sweep of staging found to be unused. The next sweep removes those that still are.
    suspects: Vec<Listed>,
    /// When another node last reported holding the token of an unclaimed `glance-download` task. Until the first
    /// report, it is the time when this node first saw the task.
    token_last_seen: HashMap<TaskId, Instant>,
    left_tasks: LeftTasks,
    removed_files: u64,
    /// When each open task of any node was created.
    backlog: Vec<Timestamp>,
}

impl Importer {
    /// Creates an importer with no running jobs.
    pub fn from_services(services: Arc<Services>) -> Self {
        let interval = services.config.workers.reaper.sweep_interval;
        Self {
            schedule: PassSchedule::periodic_starting_now(interval),
            abandoned_searches: PassSchedule::periodic_starting_now(interval),
            services,
            jobs: JoinSet::new(),
            suspects: Vec::new(),
            token_last_seen: HashMap::new(),
            left_tasks: LeftTasks::default(),
            removed_files: 0,
            backlog: Vec::new(),
        }
    }

    async fn start_jobs(&mut self) -> Result<(), StepError> {
        while let Some(ended) = self.jobs.try_join_next() {
            if let Err(error) = ended {
                tracing::error!(%error, "an import job ended unexpectedly");
            }
        }
        let mut open = self.list_open_tasks()?;
        self.backlog = open.iter().map(|task| task.created_at).collect();
        if open.is_empty() {
            return Ok(());
        }
        self.left_tasks.remove_from(&self.services, &mut open);
        let open = self.skip_tasks_with_remote_token(open).await;
        let view = self.services.registry.read_local();
        let config = &self.services.config;
        for task in open {
            let limit = match task.made.kind {
                TaskKind::LocationImport => config.locations.concurrency,
                TaskKind::ApiImageImport | TaskKind::Import => config.import.concurrent_jobs,
            };
            // Leave one job slot for other projects, so that one project's slow sources cannot block all imports.
            let jobs = &self.services.data.workers.imports;
            let of_project = jobs.running_of(task.made.kind, task.made.owner.as_deref());
            if jobs.running(task.made.kind) >= limit || limit > 1 && of_project + 1 >= limit {
                continue;
            }
            let node = self.services.registry.node();
            if !may_claim_task(&task, node, view.time().0)
                || !staging_node_is_self_or_removed(&view, &task, node)?
                || is_left_to_another_site(&self.services, &view, &task)?
            {
                continue;
            }
            if let Some(job) = ImportJob::new(&self.services, &task) {
                self.jobs.spawn(job.run());
            }
        }
        Ok(())
    }

    /// Returns the open tasks of all nodes, and discards the tokens of the tasks that have ended.
    fn list_open_tasks(&self) -> Result<Vec<Task>, StepError> {
        let view = self.services.registry.read_local();
        let is_open = |id| view.task(id).ok()?.map(|task| task.is_open());
        self.services.data.workers.imports.forget_callers(is_open);
        Ok(view.open_tasks()?)
    }

    /// Removes the unclaimed `glance-download` tasks whose caller's token another node may hold, because they would
    /// fail here. Once no node has reported the token for `limits.upload_lease`, this node claims and fails the task.
    async fn skip_tasks_with_remote_token(&mut self, mut tasks: Vec<Task>) -> Vec<Task> {
        let services = &self.services;
        let config = &self.services.config;
        let lacks_token = |task: &&Task| {
            task.run.incarnation == 0
                && matches!(task.made.plan.origin(), Source::Region { .. })
                && !services.data.workers.imports.has_caller(task.id)
        };
        let ids: HashSet<TaskId> = tasks
            .iter()
            .filter(lacks_token)
            .map(|task| task.id)
            .collect();
        self.token_last_seen.retain(|id, _| ids.contains(id));
        let is_only_node = services.cluster.is_none() && !config.registry.is_database();
        if ids.is_empty() || is_only_node {
            return tasks;
        }
        let reported = reports::imports_on_all_nodes(services).await;
        let now = Instant::now();
        for id in ids {
            let last_seen = self.token_last_seen.entry(id).or_insert(now);
            if reported.contains_key(&id.to_string()) {
                *last_seen = now;
            }
        }
        let has_expired = |last_seen: &Instant| now - *last_seen >= config.limits.upload_lease;
        tasks.retain(|task| self.token_last_seen.get(&task.id).is_none_or(has_expired));
        tasks
    }

    async fn delete_expired_tasks(&self) -> Result<(), StepError> {
        let registry = &self.services.registry;
        let now = registry.expiry_clock(self.services.config.import.task_time_to_live);
        let expired = registry
            .read_local()
            .expired_tasks(now, MAX_EXPIRED_PER_STEP)?;
        for task in expired {
            registry.expire_task(task.id).await?;
        }
        Ok(())
    }

    async fn search_for_abandoned_imports(&mut self) -> Result<(), StepError> {
        if self.abandoned_searches.is_interval_over() {
            self.abandoned_searches.start_pass();
            let lock_timeout = self.services.config.import.lock_timeout;
            fail_abandoned_imports(&self.services.registry, lock_timeout).await?;
        }
        Ok(())
    }

    /// Quarantines the unused staged files that the next sweep will remove, except those whose image has data or was
    /// deleted. A file that cannot be quarantined is dropped from `suspects`, so that it is not removed.
    async fn quarantine_unused_staged_files(&mut self) -> Result<(), StepError> {
        let services = &self.services;
        let staging = &self.services.staging.named;
        for suspect in std::mem::take(&mut self.suspects) {
            if let Ok(id) = suspect.key.parse()
                && (services.registry.image_local(id)?)
                    .is_none_or(|image| image.locations.is_empty())
                && !matches!(services.quarantine(staging, id).await, Ok(true))
            {
                continue;
            }
            self.suspects.push(suspect);
        }
        Ok(())
    }

    async fn remove_unused_staged_files(&mut self) -> Result<(), StepError> {
        if !self.schedule.is_interval_over() {
            return Ok(());
        }
        // Do one linearizable read, so that local reads during the sweep are at least as recent.
        drop(self.services.registry.read().await?);
        let staging = self.services.staging.clone();
        let unfinished = staging.named.store.remove_unfinished().await;
        let unfinished = unfinished.map_err(|error| StepError::store("staging", error))?;
        self.quarantine_unused_staged_files().await?;
        self.services
            .remove_glance_files_of_deleted_images()
            .await?;
        let registry = &self.services.registry;
        let max_age = self.services.config.limits.resumable_max_age;
        let removed = staging
            .sweep(|| registry.read_local(), max_age, &mut self.suspects)
            .await?;
        if unfinished + removed > 0 {
            tracing::info!(
                unfinished,
                removed,
                "removed staged files that are no longer needed"
            );
        }
        self.schedule.record_pass(registry.clock());
        let interval = self.services.config.workers.reaper.sweep_interval;
        if !self.suspects.is_empty() {
            // Sweep again soon to remove the unused files: uploads need the space, and no other node is involved.
            self.schedule.schedule_in(interval.min(POLL_INTERVAL));
        }
        self.removed_files += (unfinished + removed) as u64;
        Ok(())
    }
}

/// Returns true if this node may try to claim the task: it is unclaimed, belongs to this node, or its lease has
/// expired. The registry makes the final decision.
pub(crate) fn may_claim_task(task: &Task, node: u64, now: u64) -> bool {
    let run = &task.run;
    run.incarnation == 0 || run.node == node || now > run.lease_until.0
}

/// Returns true unless the task's data is staged on another node. If that node has been removed from the cluster, also
/// returns true, so that any node can claim the task and mark it as failed.
fn staging_node_is_self_or_removed(
    view: &View,
    task: &Task,
    node: u64,
) -> Result<bool, glimpse_registry::Error> {
    let image = view.image(task.image)?;
    let import = image.as_ref().and_then(|image| image.import.as_ref());
    let staged = import.and_then(|import| import.staged.as_ref());
    let Some(staged) = staged.filter(|staged| staged.node != node) else {
        return Ok(true);
    };
    let gone = |known: &Node| known.raft_id == staged.node && known.removed;
    Ok(view.cluster()?.nodes.iter().any(gone))
}

/// Returns true if the task needs a store that this node lacks, and that another site on the same database may have.
fn is_left_to_another_site(
    services: &Services,
    view: &View,
    task: &Task,
) -> Result<bool, glimpse_registry::Error> {
    let registry = &services.registry;
    let idle_since = task.updated_at.max(task.run.lease_until);
    if !services.config.registry.is_database()
        || task.run.node == registry.node()
        || task.run.cancelled
        || registry.clock() >= idle_since.plus(OTHER_SITE_WAIT)
    {
        return Ok(false);
    }

    let stores = &services.stores;
    let plan = &task.made.plan;
    if plan.stores.iter().any(|name| stores.get(name).is_none()) {
        return Ok(true);
    }
    let is_reachable = |at: &Location| stores.for_location(task.image, at).is_some();
    Ok(match plan.origin() {
        Source::Location { location, .. } => !is_reachable(location),
        Source::Store => view.image(task.image)?.is_some_and(|image| {
            let locations = &image.locations;
            !locations.iter().any(is_reachable)
                && !locations.iter().all(|at| has_no_driver(&at.url))
        }),
        Source::Staged | Source::Web { .. } | Source::Region { .. } | Source::Signed { .. } => {
            false
        }
    })
}

impl Worker for Importer {
    const NAME: &'static str = "importer";

    async fn step(&mut self) -> Result<Progress, StepError> {
        let results = [
            self.remove_unused_staged_files().await,
            self.start_jobs().await,
            self.delete_expired_tasks().await,
            self.search_for_abandoned_imports().await,
        ];
        results.into_iter().collect::<Result<(), _>>()?;
        Ok(Progress::Idle)
    }

    async fn wait(&mut self) {
        drop(timeout(POLL_INTERVAL, self.woken()).await);
    }

    async fn woken(&mut self) {
        self.services.data.workers.imports.wake.notified().await;
    }

    fn hurry(&mut self) {
        self.schedule.request_pass();
        self.abandoned_searches.request_pass();
    }

    fn report(&self) -> Report {
        Report {
            details: serde_json::json!({"jobs": self.jobs.len()}),
            found: self.removed_files,
            healed: self.removed_files,
            backlog: self.backlog.len() as u64,
            backlog_since: self.backlog.iter().min().copied(),
            ..self.schedule.report(self.services.registry.clock())
        }
    }
}
