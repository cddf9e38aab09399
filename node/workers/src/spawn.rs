//! Starts every worker of a node on a task of its own, waits for them at shutdown, and releases the node's leases.

use std::sync::Arc;

use glimpse_data::{services::Services, stores::health};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::{
    Worker, WorkerControl, cache_auditor, cleaner,
    copies::{roster, storage_context},
    framework::{
        cpu_throttle::CpuThrottle,
        notes,
        runner::{self, Conditions},
    },
    importer, policy, prefetcher, purger, reaper, registry_auditor, replicator, sharer,
    site_replicator, store_auditor, updater,
};

/// The running workers.
pub struct WorkersHandle {
    tasks: JoinSet<()>,
    controls: Vec<Arc<WorkerControl>>,
    cpu_throttle: Arc<CpuThrottle>,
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
        let control = Arc::new(WorkerControl::for_worker(&worker));
        self.controls.push(Arc::clone(&control));
        let (services, shutdown) = (Arc::clone(services), shutdown.clone());
        let breaks = match W::CAN_PAUSE {
            true => Arc::clone(&self.cpu_throttle),
            false => Arc::new(CpuThrottle::disabled()),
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
pub(crate) async fn simulate<W: Worker>(worker: W, holdings: Arc<storage_context::StorageContext>) {
    let (control, shutdown) = (WorkerControl::for_worker(&worker), CancellationToken::new());
    let conditions = || Conditions {
        now: holdings.registry.clock(),
        ..Conditions::default()
    };
    let span = tracing::info_span!("node", raft_id = holdings.registry.node());
    let (config, breaks) = (&holdings.config, CpuThrottle::disabled());
    let running = runner::run(worker, config, &control, conditions, &breaks, &shutdown);
    tracing::Instrument::instrument(running, span).await;
}

/// Starts every worker of the node; they end when `shutdown` is cancelled.
pub fn spawn_all(services: &Arc<Services>, shutdown: &CancellationToken) -> WorkersHandle {
    let loaded = Arc::clone(services);
    let crowding = move || loaded.overload.client_cpu_share();
    let mut handle = WorkersHandle {
        tasks: JoinSet::new(),
        controls: Vec::new(),
        cpu_throttle: Arc::new(CpuThrottle::new(&services.config.workers, crowding)),
    };
    for reaper in reaper::Reaper::all(services) {
        handle.spawn(reaper, services, shutdown);
    }
    let policy = policy::PolicyReader::from_services(Arc::clone(services));
    handle.spawn(policy, services, shutdown);
    let prefetcher = prefetcher::Prefetcher::from_services(Arc::clone(services));
    handle.spawn(prefetcher, services, shutdown);
    let saving = glimpse_data::cached::save_periodically(Arc::clone(services));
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
    let holdings = storage_context::StorageContext::from_services(services);
    let auditor = store_auditor::StoreAuditor::new(Arc::clone(&holdings));
    handle.spawn(auditor, services, shutdown);
    let scanner = store_auditor::StoreScanner::new(Arc::clone(&holdings));
    handle.spawn(scanner, services, shutdown);
    let replicator = replicator::Replicator::new(Arc::clone(&holdings));
    handle.spawn(replicator, services, shutdown);
    if let Some(presence) = roster::HeartbeatWorker::new(holdings) {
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
pub async fn release_leases(services: &Services) {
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
