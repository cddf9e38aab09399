//! Background workers: the trait they implement, the runner that drives them, and one module per worker.
//!
//! A worker does a bounded piece of work in each step and reports the outcome. The runner provides what all workers
//! need: rate limits, retries with backoff, pausing, status and shutdown. A step is cancelled only if its worker allows
//! that. Decisions that could lose data are made by pure functions (`decide.rs`).

mod breaks;
pub mod cache_auditor;
mod checkpoint;
pub mod cleaner;
mod compat;
pub mod draining;
pub(crate) mod duty;
mod findings;
pub mod holdings;
pub mod importer;
pub mod jobs;
mod look;
pub(crate) mod machine;
pub mod notes;
mod pace;
pub mod policy;
pub mod prefetcher;
pub mod purger;
pub mod reaper;
pub mod registry_auditor;
pub mod replicator;
mod retries;
pub mod roster;
mod runner;
pub mod sharer;
#[cfg(test)]
mod simulation;
pub mod site_replicator;
mod status;
pub mod store_auditor;
mod timetable;
pub mod updater;
pub(crate) mod wants;

use std::{future::Future, sync::Arc};

use glimpse_data::{services::Services, stores::health};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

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

/// The outcome of a successful step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    /// There is more to do now.
    Busy,
    /// There is more to do now, and the work done counts against [`Worker::pace`].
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
    /// Whether shutdown may cancel a running step.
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
    /// Makes the next step do work that would otherwise be due later.
    fn hurry(&mut self) {}
    /// Returns the store that this instance handles, if several workers share its name.
    fn store(&self) -> Option<&str> {
        None
    }
    /// Returns the worker's configured limits. The runner enforces them unless an operator has overridden them.
    fn pace(&self) -> Pace {
        Pace::default()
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
    /// A request to another site failed.
    #[error("site {name}: {cause}")]
    Site {
        /// The site's configured name.
        name: String,
        /// The reason for the failure.
        cause: String,
    },
    /// An image could not be fetched into the cache.
    #[error("fetching image {image} into the cache: {cause}")]
    Prefetch {
        /// The ID of the image.
        image: glimpse_registry::image::ImageId,
        /// The reason for the failure.
        cause: String,
    },
    /// The state of the cached images could not be written.
    #[error("cached images: {0}")]
    CachedImages(String),
    /// The manifests could not be scanned.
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
    /// Returns the control handle of every worker. Workers with the same name are adjacent.
    pub fn controls(&self) -> Vec<Arc<Control>> {
        self.controls.clone()
    }

    /// Waits until every worker has stopped. Shutdown must have been requested first.
    pub async fn stopped(mut self) {
        while let Some(ended) = self.tasks.join_next().await {
            if let Err(error) = ended {
                tracing::error!(%error, "a worker died");
            }
        }
    }

    fn spawn<W: Worker>(
        &mut self,
        worker: W,
        services: &Arc<Services>,
        shutdown: &CancellationToken,
    ) {
        let control = Arc::new(Control::of(&worker));
        self.controls.push(Arc::clone(&control));
        let (services, shutdown) = (Arc::clone(services), shutdown.clone());
        let breaks = match W::CAN_PAUSE {
            true => Arc::clone(&self.breaks),
            false => Arc::new(Breaks::none()),
        };
        self.tasks.spawn(async move {
            let conditions = || Conditions {
                is_paused: notes::is_paused(&services.registry, W::NAME),
                is_closed: services.registry.closed().is_some(),
                settings: notes::settings(&services.registry, W::NAME),
                now: services.registry.clock(),
                load: services.overload.load(),
            };
            let config = &services.config.workers;
            runner::run(worker, config, &control, conditions, &breaks, &shutdown).await;
        });
    }
}

/// Runs a worker forever in the simulation, without client load or operator commands.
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
pub fn spawn_all(services: &Arc<Services>, shutdown: &CancellationToken) -> WorkersHandle {
    let loaded = Arc::clone(services);
    let crowding = move || loaded.overload.crowding();
    let mut handle = WorkersHandle {
        tasks: JoinSet::new(),
        controls: Vec::new(),
        breaks: Arc::new(Breaks::new(&services.config.workers, crowding)),
    };
    for reaper in reaper::Reaper::all(services) {
        handle.spawn(reaper, services, shutdown);
    }
    let policy = policy::PolicyReader::from_services(Arc::clone(services));
    handle.spawn(policy, services, shutdown);
    let prefetcher = prefetcher::Prefetcher::from_services(Arc::clone(services));
    handle.spawn(prefetcher, services, shutdown);
    let saving = glimpse_data::cached::keep_saved(Arc::clone(services));
    let saving = shutdown.clone().run_until_cancelled_owned(saving);
    handle
        .tasks
        .spawn(async { saving.await.unwrap_or_default() });
    handle.spawn(
        cleaner::Cleaner::from_services(Arc::clone(services)),
        services,
        shutdown,
    );
    if let Some(auditor) = cache_auditor::CacheAuditor::from_services(Arc::clone(services)) {
        handle.spawn(auditor, services, shutdown);
    }
    let holdings = holdings::Holdings::of(services);
    let auditor = store_auditor::StoreAuditor::new(Arc::clone(&holdings));
    handle.spawn(auditor, services, shutdown);
    let scanner = store_auditor::StoreScanner::new(Arc::clone(&holdings));
    handle.spawn(scanner, services, shutdown);
    let replicator = replicator::Replicator::new(Arc::clone(&holdings));
    handle.spawn(replicator, services, shutdown);
    if let Some(presence) = roster::Presence::new(holdings) {
        handle.spawn(presence, services, shutdown);
    }
    let importer = importer::Importer::from_services(Arc::clone(services));
    handle.spawn(importer, services, shutdown);
    let auditor = registry_auditor::RegistryAuditor::from_services(Arc::clone(services));
    handle.spawn(auditor, services, shutdown);
    handle.spawn(
        updater::Updater::from_services(Arc::clone(services)),
        services,
        shutdown,
    );
    handle.spawn(
        purger::Purger::from_services(Arc::clone(services)),
        services,
        shutdown,
    );
    if let Some(sharer) = sharer::Sharer::from_services(Arc::clone(services)) {
        handle.spawn(sharer, services, shutdown);
    }
    for replicator in site_replicator::SiteReplicator::all(services) {
        handle.spawn(replicator, services, shutdown);
    }
    // Store health probes are plain tasks, not workers: a probe may be cancelled at any point, and must not wait for
    // another store's probe.
    let stores = services.stores.by_name.values();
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

/// Releases the leases that this process holds for singleton tasks.
pub async fn leave(services: &Services) {
    let known = services.registry.read_local().cluster().unwrap_or_default();
    let is_own = |duty: &&glimpse_registry::cluster::Duty| {
        duty.incarnation == services.registry.incarnation()
    };
    for duty in known.duties.iter().filter(is_own) {
        if let Err(error) = services.registry.leave_duty(&duty.name).await {
            tracing::debug!(%error, "the duties of this node end with their leases");
        }
    }
}
