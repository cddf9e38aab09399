//! Starts every worker of a node on a task of its own, waits for them at shutdown, and releases the node's leases.

use std::sync::Arc;

use futures_util::FutureExt as _;
use glimpse_data::{services::Services, stores::health, usage::listing::CopyTest};
use glimpse_derived::raw_view::revision;
use glimpse_model::image::Image;
use glimpse_registry::View;
use tokio::{
    task::JoinSet,
    time::{Instant, timeout_at},
};
use tokio_util::sync::CancellationToken;

use crate::{
    Activity, Worker, WorkerControl, cache_auditor, cleaner,
    copies::{heartbeat, storage_context},
    framework::{
        confirmation,
        cpu_throttle::CpuThrottle,
        notes,
        runner::{self, Conditions},
    },
    importer, notifier, policy, prefetcher, purger, raw_copier, reaper, registry_auditor,
    replicator, sharer, site_replicator, snapshotter, store_auditor, updater,
};

/// The running workers.
pub struct WorkersHandle {
    tasks: JoinSet<()>,
    controls: Vec<Arc<WorkerControl>>,
}

impl WorkersHandle {
    /// Returns the control handle of every worker. Workers with the same name are adjacent.
    pub fn controls(&self) -> Vec<Arc<WorkerControl>> {
        self.controls.clone()
    }

    /// Waits until every worker has stopped. Shutdown must have been requested first.
    pub async fn stopped(mut self) {
        while let Some(ended) = self.tasks.join_next().await {
            if let Err(error) = ended {
                tracing::error!(%error, "a worker ended unexpectedly");
            }
        }
    }

    /// Waits like [`Self::stopped`], but aborts the workers that still run at `deadline`, and then returns false. Their
    /// work is repeated later, as after a crash.
    pub async fn stop_by(self, deadline: Instant) -> bool {
        let mut running = self.controls();
        if timeout_at(deadline, self.stopped()).await.is_ok() {
            return true;
        }
        running.retain(|worker| worker.status().activity != Activity::Stopped);
        let workers = Vec::from_iter(running.iter().map(|worker| worker.name)).join(", ");
        tracing::warn!(
            workers,
            "aborted workers that did not stop in time; their work will be repeated"
        );
        false
    }
}

/// Starts workers and collects their handles.
struct Spawner<'a> {
    services: &'a Arc<Services>,
    shutdown: &'a CancellationToken,
    cpu_throttle: Arc<CpuThrottle>,
    handle: WorkersHandle,
}

impl Spawner<'_> {
    /// Starts a plain task, which shutdown cancels at any point.
    fn spawn_task(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        let task = self.shutdown.clone().run_until_cancelled_owned(task);
        let task = async { task.await.unwrap_or_default() };
        self.handle.tasks.spawn(task.boxed());
    }

    fn spawn_each<W: Worker>(&mut self, workers: impl IntoIterator<Item = W>) {
        workers.into_iter().for_each(|worker| self.spawn(worker));
    }

    fn spawn<W: Worker>(&mut self, worker: W) {
        let control = Arc::new(WorkerControl::for_worker(&worker));
        self.handle.controls.push(Arc::clone(&control));
        let services = Arc::clone(self.services);
        let shutdown = self.shutdown.clone();
        let throttle = if W::CAN_PAUSE {
            Arc::clone(&self.cpu_throttle)
        } else {
            Arc::new(CpuThrottle::disabled())
        };
        let task = async move {
            let allowed =
                confirmation::wait_until_allowed(&control, &services.registry, &services.config);
            shutdown.run_until_cancelled(allowed.boxed()).await;

            let conditions = || Conditions {
                is_paused: notes::is_paused(&services.registry, W::NAME),
                is_closed: services.registry.closed().is_some(),
                settings: notes::settings(&services.registry, W::NAME),
                now: services.registry.clock(),
                load: services.overload.load(),
            };
            let config = &services.config.workers;
            runner::run_worker(worker, config, &control, conditions, &throttle, &shutdown).await;
        };
        // Box the task, so that tokio's task code is compiled once for all workers.
        self.handle.tasks.spawn(task.boxed());
    }
}

/// Runs a worker forever in the simulation, without client load or operator commands.
#[cfg(test)]
pub(crate) async fn run_simulated_worker<W: Worker>(
    worker: W,
    storage: Arc<storage_context::StorageContext>,
) {
    let control = WorkerControl::for_worker(&worker);
    let shutdown = CancellationToken::new();
    let conditions = || Conditions {
        now: storage.registry.clock(),
        ..Conditions::default()
    };
    let span = tracing::info_span!("node", raft_id = storage.registry.node());
    let config = &storage.config;
    let throttle = CpuThrottle::disabled();
    let running = runner::run_worker(worker, config, &control, conditions, &throttle, &shutdown);
    tracing::Instrument::instrument(running, span).await;
}

/// Starts every worker of the node; they end when `shutdown` is cancelled.
pub fn spawn_all(services: &Arc<Services>, shutdown: &CancellationToken) -> WorkersHandle {
    notifier::start_recording_events(services);
    let shared = || Arc::clone(services);
    let loaded = shared();
    let client_load = move || loaded.overload.client_cpu_share();
    let mut spawner = Spawner {
        services,
        shutdown,
        cpu_throttle: Arc::new(CpuThrottle::new(&services.config.workers, client_load)),
        handle: WorkersHandle {
            tasks: JoinSet::new(),
            controls: Vec::new(),
        },
    };

    spawner.spawn_each(reaper::Reaper::all(services).map(|reaper| reaper.with_shutdown(shutdown)));
    spawner.spawn(policy::PolicyReader::from_services(shared()));
    spawner.spawn(prefetcher::Prefetcher::from_services(shared()));
    let plane = Arc::clone(&services.plane);
    spawner.spawn_task(glimpse_data::cached::save_periodically(plane));
    spawner.spawn_task(services.registry.clone().write_reports());
    spawner.spawn(cleaner::Cleaner::from_services(shared()));
    spawner.spawn_each(cache_auditor::CacheAuditor::from_services(shared()));

    let storage = storage_context::StorageContext::from_services(services);
    spawner.spawn(store_auditor::StoreAuditor::new(Arc::clone(&storage)));
    spawner.spawn(store_auditor::StoreScanner::new(Arc::clone(&storage)));
    spawner.spawn(replicator::Replicator::new(Arc::clone(&storage)));
    services
        .data
        .copy_test
        .get_or_init(|| short_of_copies_predicate);
    spawner.spawn_each(heartbeat::HeartbeatWorker::new(storage));

    spawner.spawn(importer::Importer::from_services(shared()));
    spawner.spawn(registry_auditor::RegistryAuditor::from_services(shared()));
    spawner.spawn(updater::Updater::from_services(shared()));
    spawner.spawn(purger::Purger::from_services(shared()));
    spawner.spawn_each(snapshotter::Snapshotter::from_services(shared()));
    spawner.spawn_each(sharer::Sharer::from_services(shared()));
    spawner.spawn_each(raw_copier::RawCopier::from_services(shared()));
    spawner.spawn_task(revision::follow_versions(Arc::clone(&services.plane)));
    spawner.spawn_each(site_replicator::SiteReplicator::all(services));
    spawner.spawn_each(notifier::Notifier::for_all_destinations(services));
    if !services.config.notifications.is_on() {
        spawner.spawn_task(notifier::stop_recording_events(shared()));
    }

    // Store health probes are plain tasks, not workers: a probe may be cancelled at any point, and must not wait for
    // another store's probe.
    let stores = services.stores.by_name.values();
    for named in stores.filter(|named| named.store.capabilities().one_server) {
        spawner.spawn_task(health::watch(named.clone()));
    }
    spawner.handle
}

/// Releases the leases that this process holds for singleton tasks.
pub async fn release_leases(services: &Services) {
    let known = services.registry.read_local().cluster().unwrap_or_default();
    for duty in &known.duties {
        if duty.incarnation == services.registry.incarnation()
            && let Err(error) = services.registry.leave_duty(&duty.name).await
        {
            tracing::debug!(%error, "cannot release this node's singleton leases; they will expire");
        }
    }
}

fn short_of_copies_predicate(
    services: &Arc<Services>,
    view: &View,
) -> glimpse_registry::Result<CopyTest> {
    let counter = replicator::CopyCounter::new(services, view)?;
    Ok(Box::new(move |image: &Image| {
        let count = counter.count(image);
        count.short || count.lost
    }))
}
