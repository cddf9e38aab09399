//! Runs one simulated node's workers under the real worker runner, with a simulated machine and simulated peers.

use std::{collections::BTreeSet, future::ready, io, sync::Arc, time::Duration};

use async_trait::async_trait;
use axum::{body::Body, response::Response};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use glimpse_cache::{ChunkName, ChunkRef, Manifest};
use glimpse_data::{
    copies::policy::CopyPolicy,
    manifests::ManifestError,
    stores::{named::NamedStore, objects},
    testing::named_store,
    upload::{dead_upload, staging},
    worker_state::SharedWorkerState,
};
use glimpse_model::{image::Image, import::STAGING};
use glimpse_registry::Registry;
use glimpse_store::{Store, StoreError};
use http::Request;
use tokio::{task::JoinSet, time::sleep};

use super::{
    clients::Clients,
    saboteur::placement,
    sim_storage::{Disk, LOCAL, MOUNTED, SERVER, SimStorage},
    store::SimStore,
    time_limits,
};
use crate::{
    Progress, StepError, Worker,
    copies::{
        heartbeat::HeartbeatWorker,
        machine::chunk_digest,
        storage_context::{Machine, StorageContext},
    },
    framework::member_faults::MemberFaults,
    reaper::{Collector, Reaper, SweepScope},
    registry_auditor::InconsistencyTracker,
    replicator::Replicator,
    simulation::{
        host::TIMEOUT,
        peers::{self, Route, SimPeers, known_peers},
        storage,
        workers::dead_uploads,
        world::Shared,
    },
    store_auditor::{StoreAuditor, StoreScanner},
};

/// Starts a node's workers and clients.
pub(crate) fn start(
    tasks: &mut JoinSet<()>,
    shared: &Arc<Shared>,
    estate: &SimStorage,
    registry: &Registry,
    name: &str,
) {
    let node = SimNode {
        shared: Arc::clone(shared),
        sim_storage: estate.clone(),
        registry: registry.clone(),
        name: name.to_owned(),
        is_client: false,
    };
    let worker_state = Arc::default();
    // A load balancer keeps clients away from a sick member, so their access to the stores is never refused.
    let client_node = SimNode {
        is_client: true,
        ..node.clone()
    };
    let client_context = storage_context(client_node, &worker_state);
    let context = storage_context(node, &worker_state);
    estate
        .lock()
        .worker_states
        .push(Arc::downgrade(&context.worker_state));
    let own = || Arc::clone(&context);
    tasks.spawn(crate::spawn::run_simulated_worker(
        HeartbeatWorker::new(own()).unwrap(),
        own(),
    ));
    tasks.spawn(crate::spawn::run_simulated_worker(
        StoreAuditor::new(own()),
        own(),
    ));
    tasks.spawn(crate::spawn::run_simulated_worker(
        StoreScanner::new(own()),
        own(),
    ));
    tasks.spawn(crate::spawn::run_simulated_worker(
        Replicator::new(own()),
        own(),
    ));
    tasks.spawn(audit_registry(own()));
    tasks.spawn(sweep_staging(own()));
    for collector in Collector::for_all_stores(&context) {
        let reaper = SimReaper(collector, own(), Arc::clone(shared));
        tasks.spawn(crate::spawn::run_simulated_worker(reaper, own()));
    }
    let clients = Clients {
        shared: Arc::clone(shared),
        sim_storage: estate.clone(),
        storage: client_context,
    };
    tasks.spawn(clients.clone().import());
    tasks.spawn(clients.clone().run_operator_commands());
    tasks.spawn(clients.run());
}

fn storage_context(node: SimNode, worker_state: &Arc<SharedWorkerState>) -> Arc<StorageContext> {
    let stores = [LOCAL, MOUNTED, SERVER].map(|store| node.clustered_store(store));
    let staging = node.store_on(Disk::for_store(STAGING, node.registry.node()));
    let context = storage::context(&node.registry, Some(&node.name), stores.into(), staging);
    Arc::new(StorageContext {
        config: time_limits::config(),
        placement: CopyPolicy {
            rules: placement(),
            copies: 1,
            min_copies: 0,
        },
        worker_state: Arc::clone(worker_state),
        machine: Box::new(node),
        ..context
    })
}

/// Runs the registry auditor's checks without its threads.
async fn audit_registry(context: Arc<StorageContext>) {
    let mut suspects = InconsistencyTracker::new(&context.config);
    loop {
        sleep(context.config.first_backoff).await;
        if suspects.is_due() {
            drop(
                suspects
                    .run_audit(&context.registry, &[LOCAL, MOUNTED, SERVER])
                    .await,
            );
        }
    }
}

/// Runs the importer's sweep of staged files.
async fn sweep_staging(context: Arc<StorageContext>) {
    let (registry, store) = (&context.registry, context.staging.store.as_ref());
    let mut suspects = Vec::new();
    loop {
        sleep(context.config.reaper.sweep_interval).await;
        if registry.read().await.is_ok() {
            drop(staging::remove_unneeded(store, || registry.read_local(), &mut suspects).await);
        }
    }
}

/// The reaper, without the parts that need a cache or a data directory.
struct SimReaper(Collector, Arc<StorageContext>, Arc<Shared>);

impl Worker for SimReaper {
    const NAME: &'static str = Reaper::NAME;

    async fn step(&mut self) -> Result<Progress, StepError> {
        let Self(collector, context, shared) = self;
        collector.take_removal_progress();
        let own = collector.sweep_orphans(SweepScope::PerNode).await;
        if collector.lease.acquire_or_renew(&context.registry).await? {
            for dead in dead_uploads(&context.registry, shared) {
                let named = context.stores.get(&dead.store).unwrap();
                let remove = async {
                    objects::remove_key_everywhere(named, &dead.image.to_string())
                        .await
                        .map(drop)
                };
                if collector.handles_store(&dead.store) {
                    drop(
                        dead_upload::condemn_and_abort(
                            &context.registry,
                            &dead,
                            collector.lease.deadline(),
                            remove,
                        )
                        .await,
                    );
                }
            }
            collector
                .process_deletes()
                .await
                .and(collector.sweep_orphans(SweepScope::Shared).await)?;
        }
        own.map(|()| Progress::Idle)
    }

    async fn wait(&mut self) {
        sleep(self.1.config.reaper.interval).await;
    }
}

#[derive(Clone)]
struct SimNode {
    shared: Arc<Shared>,
    sim_storage: SimStorage,
    registry: Registry,
    name: String,
    is_client: bool,
}

impl SimNode {
    fn store_on(&self, disk: Disk) -> Arc<dyn Store> {
        let shared = Arc::clone(&self.shared);
        let estate = self.sim_storage.clone();
        Arc::new(SimStore {
            shared,
            sim_storage: estate,
            disk,
            worker_of: (!self.is_client).then(|| self.registry.node()),
        })
    }

    /// Returns the whole store, including the directories that are reached through other nodes.
    fn clustered_store(&self, store: &str) -> NamedStore {
        let disk = Disk::for_store(store, self.registry.node());
        let own = named_store(store, self.store_on(disk));
        if store == SERVER {
            return own;
        }
        let peers = SimPeers {
            registry: self.registry.clone(),
            name: self.name.clone(),
            route: Box::new(self.clone()),
        };
        peers.extend_store(own, Some(3 * TIMEOUT), TIMEOUT)
    }
}

#[async_trait]
impl Route for SimNode {
    async fn call(&self, node: u64, request: Request<Body>) -> io::Result<Response> {
        sleep(Duration::from_millis(1)).await;
        let ways = [(self.registry.node(), node), (node, self.registry.node())];
        if ways
            .iter()
            .any(|way| self.sim_storage.lock().cut_links.contains(way))
        {
            sleep(Duration::from_millis(100)).await;
            return Err(io::ErrorKind::TimedOut.into());
        }
        if !self.shared.registries.lock().contains_key(&node) {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        Ok(peers::answer(request, |store| self.store_on(Disk::for_store(store, node))).await)
    }
}

impl Machine for SimNode {
    fn member_faults(&self) -> MemberFaults {
        let mut all = MemberFaults::default();
        let Some(sick) = self.sim_storage.lock().sick_member else {
            return all;
        };
        let faults = self.sim_storage.lock().sickness.list();
        for peer in known_peers(&self.registry, None) {
            let of_peer = if peer.raft_id == sick {
                faults.clone()
            } else {
                Vec::new()
            };
            all.peers.insert(peer.name, of_peer);
        }
        if self.registry.node() == sick {
            all.own = faults;
        }
        all
    }

    fn chunk_digest(&self, chunk: Vec<Bytes>) -> BoxFuture<'static, Result<ChunkRef, StoreError>> {
        Box::pin(ready(Ok(chunk_digest(&chunk))))
    }

    fn manifest<'a>(
        &'a self,
        image: &'a Arc<Image>,
    ) -> BoxFuture<'a, Result<Manifest, ManifestError>> {
        Box::pin(async move {
            Ok(self.sim_storage.lock().ground_truth[&image.id]
                .manifest
                .clone())
        })
    }

    fn local_manifest<'a>(&'a self, _: &'a Image) -> BoxFuture<'a, Option<Manifest>> {
        Box::pin(async move { None })
    }

    fn cached_chunk<'a>(
        &'a self,
        name: ChunkName,
        _: u32,
        _: &'a [u64],
    ) -> BoxFuture<'a, Option<Vec<Bytes>>> {
        Box::pin(async move { Some(vec![self.sim_storage.lock().cached.get(&name.0)?.clone()]) })
    }

    fn disks<'a>(&'a self, store: &'a str) -> BoxFuture<'a, BTreeSet<String>> {
        Box::pin(async move {
            [format!(
                "{:?}",
                Disk::for_store(store, self.registry.node())
            )]
            .into()
        })
    }

    fn spool(&self, is_needed: bool) -> BoxFuture<'_, Result<Option<Arc<dyn Store>>, StoreError>> {
        Box::pin(async move {
            let disk = Disk::Spool(self.registry.node());
            let is_used = self
                .sim_storage
                .lock()
                .objects
                .keys()
                .any(|(_, at)| *at == disk);
            Ok((is_needed || is_used).then(|| self.store_on(disk)))
        })
    }
}
