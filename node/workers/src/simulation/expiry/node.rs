//! One simulated node, and the state machine and disks that the nodes share.

use std::{collections::BTreeMap, future::pending, io, path::PathBuf, sync::Arc, time::Duration};

use async_trait::async_trait;
use axum::{body::Body, response::Response};
use glimpse_base::{clock::Clock, metrics::Metrics};
use glimpse_config::{Config, WorkersConfig};
use glimpse_data::{
    records::{kind, table::HOLDS},
    testing::named_store,
};
use glimpse_registry::{
    Registry,
    clock::TrustedClock,
    command::Envelope,
    metadata_backend::Backend,
    outcome::Outcome,
    store::{Remember, Store as Tables},
    testing::single_node_config,
};
use glimpse_replication::{
    Committed, LogIndex, StateMachine as _, Status, Unavailable,
    testing::{Random, SimDisk},
};
use glimpse_store::Store;
use http::Request;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::disk::Disk;
use crate::{
    copies::storage_context::StorageContext,
    reaper::{Collector, SweepScope},
    simulation::{
        host::TIMEOUT,
        peers::{self, Route, SimPeers},
        storage,
    },
    snapshotter::retention::Retention,
};

pub(super) const STORE: &str = "local";
pub(super) const DAY: Duration = Duration::from_hours(24);
pub(super) const KEEP_DELETED: Duration = Duration::from_hours(47);
pub(super) const HOLD_TTL: Duration = Duration::from_hours(71);
pub(super) const QUARANTINE: Duration = Duration::from_hours(25);

/// The true time at the start of a run, in seconds since the Unix epoch.
const START: u64 = 1_800_000_000;

/// A machine's clocks.
pub(super) struct SimClock {
    start: Instant,
    /// The error of the wall clock, in seconds.
    pub(super) error: Mutex<i64>,
}

impl Clock for SimClock {
    fn monotonic(&self) -> Duration {
        self.start.elapsed()
    }

    fn wall(&self) -> Duration {
        Duration::from_secs(START.saturating_add_signed(*self.error.lock())) + self.monotonic()
    }
}

/// What survives the restart of a node. Disks and clocks are indexed by Raft ID.
pub(super) struct Site {
    tables: Mutex<Tables>,
    random: Mutex<Random>,
    metrics: Arc<Metrics>,
    pub(super) disks: BTreeMap<u64, Disk>,
    pub(super) clocks: BTreeMap<u64, Arc<SimClock>>,
}

impl Site {
    pub(super) fn new(seed: u64, nodes: u64) -> Self {
        let tables = Tables::open_on(&SimDisk::default(), "tables", 16 << 20, Remember::STANDARD);
        let clock = || SimClock {
            start: Instant::now(),
            error: Mutex::new(0),
        };
        Self {
            tables: Mutex::new(tables.unwrap()),
            random: Mutex::new(Random::new(seed)),
            metrics: Arc::default(),
            disks: (1..=nodes).map(|id| (id, Disk::default())).collect(),
            clocks: (1..=nodes).map(|id| (id, Arc::new(clock()))).collect(),
        }
    }

    pub(super) fn below(&self, limit: u64) -> u64 {
        self.random.lock().below(limit)
    }

    pub(super) fn one_in(&self, count: u64) -> bool {
        self.below(count) == 0
    }

    pub(super) fn pick<'a, T>(&self, all: &'a [T]) -> &'a T {
        &all[self.below(all.len() as u64) as usize]
    }

    /// Waits briefly, so that simultaneous commands interleave differently in each run.
    pub(super) async fn delay(&self) {
        sleep(Duration::from_millis(self.below(20))).await;
    }
}

#[async_trait]
impl Backend for Site {
    async fn apply(&self, envelope: Envelope) -> glimpse_registry::Result<Outcome> {
        self.delay().await;
        let mut tables = self.tables.lock();
        let entry = Committed {
            index: tables.applied_index() + 1,
            command: envelope.encode()?.into(),
        };
        Ok(tables.apply(&[entry])?.remove(0))
    }

    async fn read_index(&self) -> Result<LogIndex, Unavailable> {
        Ok(self.tables.lock().applied_index())
    }

    fn status(&self) -> Status {
        Status::default()
    }

    async fn stop(&self) -> glimpse_registry::Result<()> {
        Ok(())
    }

    async fn faulted(&self) -> String {
        pending().await
    }
}

/// One process of a node.
pub(super) struct Node {
    pub(super) id: u64,
    pub(super) clock: Arc<TrustedClock>,
    pub(super) storage: Arc<StorageContext>,
    pub(super) retention: Retention,
    collector: Collector,
}

impl Node {
    pub(super) fn start(site: &Arc<Site>, id: u64) -> Self {
        let clock = Arc::new(TrustedClock::new(site.clocks[&id].clone(), false));
        let mut settings = single_node_config(PathBuf::new(), DAY, site.below(u64::MAX).into());
        settings.replication.raft_id = id;
        let reader = site.tables.lock().reader();
        let registry = Registry::from_backend(site.clone(), reader, &settings, clock.clone())
            .with_trusted_clock(Arc::clone(&clock));

        let name = (site.disks.len() > 1).then(|| id.to_string());
        let mut store = named_store(STORE, Arc::new(site.disks[&id].clone()));
        if let Some(name) = &name {
            let peers = SimPeers {
                registry: registry.clone(),
                name: name.clone(),
                route: Box::new(Links(Arc::clone(site))),
            };
            store = peers.extend_store(store, None, TIMEOUT);
        }

        let mut config = WorkersConfig::default();
        config.reaper.keep_deleted = KEEP_DELETED;
        config.reaper.orphan_quarantine = QUARANTINE;
        let staging = Arc::new(Disk::default());
        let storage = Arc::new(StorageContext {
            config,
            upload_lease: DAY,
            hold_ttl: HOLD_TTL,
            metrics: Arc::clone(&site.metrics),
            ..storage::context(&registry, name.as_deref(), vec![store], staging)
        });
        Self {
            id,
            clock,
            retention: Retention::default(),
            collector: Collector::for_all_stores(&storage).remove(0),
            storage,
        }
    }

    /// Makes one pass of the reaper, and returns true if this node holds its lease. A later pass retries what fails.
    pub(super) async fn reap(&mut self) -> bool {
        let (collector, registry) = (&mut self.collector, &self.storage.registry);
        collector.take_removal_progress();
        drop(collector.sweep_orphans(SweepScope::PerNode).await);
        if !collector.lease.acquire_or_renew(registry).await.unwrap() {
            return false;
        }
        collector.purge_retained().await.unwrap();
        drop(collector.process_deletes().await);
        drop(collector.sweep_orphans(SweepScope::Shared).await);
        let mut config = Config::default();
        config.api.hold_ttl = HOLD_TTL;
        kind::sweep(registry, &config, &HOLDS, "").await.unwrap();
        true
    }
}

/// The links between the nodes, which delay a call but never lose it.
struct Links(Arc<Site>);

#[async_trait]
impl Route for Links {
    async fn call(&self, node: u64, request: Request<Body>) -> io::Result<Response> {
        self.0.delay().await;
        let disk: Arc<dyn Store> = Arc::new(self.0.disks[&node].clone());
        Ok(peers::answer(request, |_| disk).await)
    }
}
