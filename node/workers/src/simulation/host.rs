//! A simulated machine: its disks, its clock, and the node running on it, if any.

use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};

use glimpse_base::{clock::Clock, formats::FEATURES};
use glimpse_registry::{
    Config, OpenError, Registry,
    cluster::Node,
    store::{Remember, Store},
};
use glimpse_replication::{
    Beginning, Seams,
    testing::{DrivenGroup, Random, SimDisk, SimTransport, config},
};
use rand::{Rng as _, RngExt as _, rngs::StdRng};
use tokio::{task::JoinSet, time::Instant};

use super::{
    disk_loss, repair, uploads, workers,
    world::{Scenario, Shared},
};

/// How long the lease of an upload or of a singleton task lasts without renewal.
pub(super) const LEASE: Duration = Duration::from_secs(1);
/// How long a command waits for its response.
pub(super) const TIMEOUT: Duration = Duration::from_secs(1);
const TABLE_CACHE: usize = 1 << 20;

/// A clock that drifts slightly and may jump.
pub(super) struct HostClock {
    start: Instant,
    /// Microseconds gained per second.
    drift: i64,
    /// The sum of all wall clock jumps, in microseconds.
    jumped: AtomicI64,
}

impl HostClock {
    /// Moves the wall clock by `by` microseconds.
    pub(super) fn jump(&self, by: i64) {
        self.jumped.fetch_add(by, Ordering::Relaxed);
    }

    fn micros(&self) -> u64 {
        let passed = self.start.elapsed().as_micros() as i64;
        (passed + passed / 1_000_000 * self.drift) as u64
    }
}

impl Clock for HostClock {
    fn monotonic(&self) -> Duration {
        Duration::from_micros(self.micros())
    }

    fn wall(&self) -> Duration {
        const DAY: Duration = Duration::from_hours(24);
        let jumped = self.jumped.load(Ordering::Relaxed);
        DAY + Duration::from_micros(self.micros().saturating_add_signed(jumped))
    }
}

/// A running node.
pub(super) struct RunningNode {
    pub(super) registry: Registry,
    pub(super) group: DrivenGroup<Store>,
    /// The node's tasks, which are aborted when it stops.
    pub(super) tasks: JoinSet<()>,
}

/// A simulated machine.
pub(super) struct Host {
    pub(super) node: Node,
    pub(super) log: SimDisk,
    pub(super) tables: SimDisk,
    pub(super) clock: Arc<HostClock>,
    pub(super) running: Option<RunningNode>,
    beginning: Beginning,
    /// The machine's disk is stalled until this simulated time, in milliseconds.
    pub(super) stalled: u64,
    /// Whether a message has arrived since the invariants were last checked for this node.
    pub(super) has_new_message: bool,
    /// Whether a disk fault was injected that may legitimately stop the node.
    pub(super) has_disk_fault: bool,
}

impl Host {
    /// Creates a machine with empty disks.
    pub(super) fn new(raft_id: u64, name: String, beginning: Beginning, rng: &mut StdRng) -> Self {
        Self {
            node: Node {
                raft_id,
                name,
                address: format!("host-{raft_id}:1"),
                disk: format!("disk of {raft_id}"),
                version: "1".to_owned(),
                removed: false,
                features: FEATURES,
            },
            log: SimDisk::default(),
            tables: SimDisk::default(),
            clock: Arc::new(HostClock {
                start: Instant::now(),
                drift: rng.random_range(-1000..1000),
                jumped: AtomicI64::new(0),
            }),
            running: None,
            beginning,
            stalled: 0,
            has_new_message: false,
            has_disk_fault: false,
        }
    }

    /// Starts a node from the contents of the machine's disks.
    pub(super) fn start(
        &mut self,
        shared: &Arc<Shared>,
        wire: &SimTransport,
        rng: &mut StdRng,
    ) -> Result<(), OpenError> {
        let store = Store::open_on(&self.tables, "tables", TABLE_CACHE, Remember::STANDARD)?;
        let settings = Config {
            dir: PathBuf::new(),
            replication: glimpse_replication::Config {
                beginning: self.beginning.clone(),
                tick: Duration::from_millis(10),
                timeout: TIMEOUT,
                checkpoint_bytes: 8 << 10,
                segment_bytes: 32 << 10,
                keep_entries: 8,
                ..config(self.node.raft_id)
            },
            upload_lease: LEASE,
            table_cache_bytes: TABLE_CACHE,
            incarnation: rng.random(),
        };
        let seams = Seams {
            clock: Arc::clone(&self.clock) as Arc<dyn Clock>,
            seed: rng.next_u64(),
            disk: Arc::new(self.log.clone()),
            transport: Box::new(wire.clone()),
        };
        let (registry, group) = Registry::start_driven(&settings, seams, store)?;
        let mut tasks = JoinSet::new();
        tasks.spawn(workers::run_membership_controller(
            registry.clone(),
            self.node.clone(),
        ));
        let name = &self.node.name;
        match &shared.scenario {
            Scenario::Registry => {
                tasks.spawn(workers::run_reaper(registry.clone(), Arc::clone(shared)));
                let uploader = uploads::Uploader::new(registry.clone(), Arc::clone(shared), rng);
                tasks.spawn(uploader.run());
            }
            Scenario::Repair(estate) => repair::start(&mut tasks, shared, estate, &registry, name),
            Scenario::DiskLoss(disks) => {
                disk_loss::start(&mut tasks, shared, disks, &registry, name)
            }
        }
        shared
            .registries
            .lock()
            .insert(self.node.raft_id, registry.clone());
        self.running = Some(RunningNode {
            registry,
            group,
            tasks,
        });
        Ok(())
    }

    /// Simulates a power cut. The disks keep an arbitrary part of the data that was not synced.
    pub(super) fn power_cut(&mut self, shared: &Shared, rng: &mut StdRng) {
        shared.registries.lock().remove(&self.node.raft_id);
        // Cut the disks first, so that the database cannot write anything while it is dropped.
        self.tables.cut_at(self.tables.operations());
        self.log.cut_at(self.log.operations());
        drop(self.running.take());
        for disk in [&self.log, &self.tables] {
            disk.power_cut(&mut Random::new(rng.next_u64()));
        }
        self.has_new_message = false;
    }

    /// Clears the disk faults. A node that was exposed to them is stopped and has to restart.
    pub(super) fn clear_disk_faults(&mut self, shared: &Shared, rng: &mut StdRng) {
        let disks = [&self.log, &self.tables];
        for disk in disks {
            disk.cut_at(u64::MAX);
            disk.fail_at(u64::MAX);
            disk.set_capacity(None);
        }
        // Stop the node even if it still runs, because it may have hit the fault without noticing yet.
        if std::mem::take(&mut self.has_disk_fault) {
            self.power_cut(shared, rng);
        }
        self.stalled = 0;
    }
}
