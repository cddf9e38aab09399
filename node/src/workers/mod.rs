//! Background work: one trait, one runner, one file per worker.
//!
//! A worker does a bounded piece of work and says how it went; the runner owns everything that all
//! workers need: pace, retries with backoff, pauses, status and shutdown. A step is broken off only
//! where its worker says that it may be. What would cost data if it were decided wrongly is decided by pure
//! functions of facts (`decide.rs`).

mod breaks;
pub mod cache_auditor;
mod checkpoint;
pub mod cleaner;
pub(crate) mod duty;
mod findings;
pub(crate) mod holdings;
pub mod importer;
mod look;
pub(crate) mod machine;
pub(crate) mod notes;
mod pace;
pub mod policy;
pub mod prefetcher;
pub mod purger;
pub mod reaper;
pub mod registry_auditor;
pub(crate) mod replicator;
mod retries;
pub(crate) mod roster;
mod runner;
pub mod sharer;
pub mod site_replicator;
mod status;
pub(crate) mod store_auditor;
mod timetable;
pub mod updater;
pub(crate) mod wants;

use std::{future::Future, sync::Arc};

use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

pub(crate) use self::breaks::Unbroken;
use self::{
    breaks::Breaks,
    runner::{Conditions, backoff},
};
pub use self::{
    findings::{Finding, Report},
    notes::Settings,
    pace::{Pace, Work},
    retries::Retries,
    status::{Activity, Control, Status},
};
use crate::{app::App, stores::health};

/// What a step left.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    /// There is more to do now.
    Busy,
    /// The same, and this step counts against [`Worker::pace`].
    Did(Work),
    /// Nothing to do until [`Worker::wait`] returns.
    Idle,
}

/// A background job.
pub trait Worker: Send + 'static {
    /// Its name in status, metrics and logs.
    const NAME: &'static str;
    /// Whether an operator may pause it.
    const CAN_PAUSE: bool = true;
    /// Whether the shutdown may break a step off.
    const CAN_BE_BROKEN_OFF: bool = false;
    /// Whether it changes nothing while `notes::settings(..).dry_run` is set, and reports as findings what it would do.
    const CAN_DRY_RUN: bool = false;
    /// One bounded piece of work. An error is retried by the runner after a pause.
    fn step(&mut self) -> impl Future<Output = Result<Progress, StepError>> + Send;
    /// Returns when there may be work again. It may be dropped at any point.
    fn wait(&mut self) -> impl Future<Output = ()> + Send;
    /// Returns when somebody has brought work: that does not wait for the end of the pause after a
    /// failure. It may be dropped at any point.
    fn woken(&mut self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }
    /// The next step is to do what would be due later.
    fn hurry(&mut self) {}
    /// The one that it sees to, where there are several workers of its name.
    fn store(&self) -> Option<&str> {
        None
    }
    /// Its configured bounds. The runner keeps to them, or to those that an operator has set.
    fn pace(&self) -> Pace {
        Pace::default()
    }
    /// What an operator is told of its work. It is asked after each step.
    fn report(&self) -> Report {
        Report::default()
    }
}

/// Why a step could not be done.
#[derive(Debug, thiserror::Error)]
pub enum StepError {
    /// The registry gave no answer.
    #[error(transparent)]
    Registry(#[from] glimpse_registry::Error),
    /// A store gave none.
    #[error("store {name}: {error}")]
    Store {
        /// Its configured name.
        name: String,
        /// What it said.
        error: glimpse_store::StoreError,
    },
    /// Another site gave none.
    #[error("site {name}: {cause}")]
    Site {
        /// Its configured name.
        name: String,
        /// Why.
        cause: String,
    },
    /// An image was not fetched into the cache.
    #[error("fetching image {image} into the cache: {cause}")]
    Prefetch {
        /// Which.
        image: glimpse_registry::image::ImageId,
        /// Why.
        cause: String,
    },
    /// What is known of cached images cannot be written.
    #[error("cached images: {0}")]
    CachedImages(String),
    /// The manifests cannot be looked through.
    #[error("manifests: {0}")]
    Manifests(String),
}

impl StepError {
    fn store(name: &str, error: glimpse_store::StoreError) -> Self {
        Self::Store {
            name: name.to_owned(),
            error,
        }
    }
}

/// The running workers.
pub struct WorkersHandle {
    tasks: JoinSet<()>,
    controls: Vec<Arc<Control>>,
    breaks: Arc<Breaks>,
}

impl WorkersHandle {
    /// Each of them; those of one name follow each other.
    pub fn controls(&self) -> Vec<Arc<Control>> {
        self.controls.clone()
    }

    /// Waits until every worker has ended, after the shutdown was called for.
    pub async fn stopped(mut self) {
        while let Some(ended) = self.tasks.join_next().await {
            if let Err(error) = ended {
                tracing::error!(%error, "a worker died");
            }
        }
    }

    fn spawn<W: Worker>(&mut self, worker: W, app: &Arc<App>, shutdown: &CancellationToken) {
        let control = Arc::new(Control::of(&worker));
        self.controls.push(Arc::clone(&control));
        let (app, shutdown) = (Arc::clone(app), shutdown.clone());
        let breaks = match W::CAN_PAUSE {
            true => Arc::clone(&self.breaks),
            false => Arc::new(Breaks::none()),
        };
        self.tasks.spawn(async move {
            let conditions = || Conditions {
                is_paused: notes::is_paused(&app.registry, W::NAME),
                is_closed: app.registry.closed().is_some(),
                settings: notes::settings(&app.registry, W::NAME),
                now: app.registry.clock(),
                load: app.overload.load(),
            };
            let config = &app.config.workers;
            runner::run(worker, config, &control, conditions, &breaks, &shutdown).await;
        });
    }
}

/// Runs a worker for ever, on a node that no client loads and no operator gives orders to.
#[cfg(test)]
pub(crate) async fn simulate<W: Worker>(worker: W, holdings: Arc<holdings::Holdings>) {
    let (control, shutdown) = (Control::of(&worker), CancellationToken::new());
    let conditions = || Conditions {
        now: holdings.registry.clock(),
        ..Conditions::default()
    };
    let span = tracing::info_span!("node", raft_id = holdings.registry.node());
    let (config, breaks) = (&holdings.config, Breaks::none());
    let running = runner::run(worker, config, &control, conditions, &breaks, &shutdown);
    tracing::Instrument::instrument(running, span).await;
}

/// Starts every worker of the node; they end when `shutdown` is cancelled.
pub fn spawn_all(app: &Arc<App>, shutdown: &CancellationToken) -> WorkersHandle {
    let loaded = Arc::clone(app);
    let crowding = move || loaded.overload.crowding();
    let mut handle = WorkersHandle {
        tasks: JoinSet::new(),
        controls: Vec::new(),
        breaks: Arc::new(Breaks::new(&app.config.workers, crowding)),
    };
    for reaper in reaper::Reaper::all(app) {
        handle.spawn(reaper, app, shutdown);
    }
    let policy = policy::PolicyReader::new(Arc::clone(app));
    handle.spawn(policy, app, shutdown);
    let prefetcher = prefetcher::Prefetcher::new(Arc::clone(app));
    handle.spawn(prefetcher, app, shutdown);
    let saving = crate::data::cached::keep_saved(Arc::clone(app));
    let saving = shutdown.clone().run_until_cancelled_owned(saving);
    handle
        .tasks
        .spawn(async { saving.await.unwrap_or_default() });
    handle.spawn(cleaner::Cleaner::new(Arc::clone(app)), app, shutdown);
    if let Some(auditor) = cache_auditor::CacheAuditor::new(Arc::clone(app)) {
        handle.spawn(auditor, app, shutdown);
    }
    let holdings = holdings::Holdings::of(app);
    let auditor = store_auditor::StoreAuditor::new(Arc::clone(&holdings));
    handle.spawn(auditor, app, shutdown);
    let scanner = store_auditor::StoreScanner::new(Arc::clone(&holdings));
    handle.spawn(scanner, app, shutdown);
    let replicator = replicator::Replicator::new(Arc::clone(&holdings));
    handle.spawn(replicator, app, shutdown);
    if let Some(presence) = roster::Presence::new(holdings) {
        handle.spawn(presence, app, shutdown);
    }
    let importer = importer::Importer::new(Arc::clone(app));
    handle.spawn(importer, app, shutdown);
    let auditor = registry_auditor::RegistryAuditor::new(Arc::clone(app));
    handle.spawn(auditor, app, shutdown);
    handle.spawn(updater::Updater::new(Arc::clone(app)), app, shutdown);
    handle.spawn(purger::Purger::new(Arc::clone(app)), app, shutdown);
    if let Some(sharer) = sharer::Sharer::new(Arc::clone(app)) {
        handle.spawn(sharer, app, shutdown);
    }
    for replicator in site_replicator::SiteReplicator::all(app) {
        handle.spawn(replicator, app, shutdown);
    }
    // No workers: a probe may be broken off at any point, and none waits for that of another store.
    let stores = app.stores.by_name.values();
    for named in stores.filter(|named| named.store.capabilities().one_server) {
        let watching = shutdown
            .clone()
            .run_until_cancelled_owned(health::watch(named.clone()));
        handle
            .tasks
            .spawn(async { watching.await.unwrap_or_default() });
    }
    handle
}

/// Gives back what this node did for all of its cluster.
pub async fn leave(app: &App) {
    let known = app.registry.read_local().cluster().unwrap_or_default();
    let is_own =
        |duty: &&glimpse_registry::cluster::Duty| duty.incarnation == app.registry.incarnation();
    for duty in known.duties.iter().filter(is_own) {
        if let Err(error) = app.registry.leave_duty(&duty.name).await {
            tracing::debug!(%error, "the duties of this node end with their leases");
        }
    }
}
