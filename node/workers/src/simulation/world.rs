//! The simulated world: machines, network and clients, advanced one millisecond at a time.

use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use glimpse_base::clock::Clock as _;
use glimpse_registry::Registry;
use glimpse_replication::{
    Beginning, Status,
    testing::{Invariants, Random},
};
use glimpse_tests::history::History;
use parking_lot::Mutex;
use rand::{Rng as _, RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::{
    task::{JoinError, JoinSet},
    time::Instant,
};

use super::{
    clients,
    disk_loss::SimDisks,
    faults::Faults,
    host::Host,
    network::Network,
    repair::SimStorage,
    uploads::{LiveUploads, Objects},
    workers::{self, SingletonChecker},
};

/// How long the clients and the faults run, in milliseconds.
const RUN_MS: u64 = 4_000;
/// How long the cluster may take to recover after the faults end, in milliseconds.
pub(super) const RECOVERY_TIMEOUT_MS: u64 = 20_000;

/// What the nodes run besides the registry and the membership controller.
pub(super) enum Scenario {
    /// Clients of the registry, and uploads to a store that all nodes share.
    Registry,
    /// The nodes have their own stores, and run the workers that maintain them.
    Repair(SimStorage),
    /// The nodes stream uploads or imports to each other. With uploads, one of them loses its disk.
    DiskLoss(SimDisks),
}

/// The state shared by all tasks of a simulation.
pub(super) struct Shared {
    began: Instant,
    /// The registries of the running nodes, by Raft ID.
    pub(super) registries: Mutex<BTreeMap<u64, Registry>>,
    /// A store that all nodes share.
    pub(super) objects: Objects,
    pub(super) scenario: Scenario,
    /// Tracks which node acts as the reaper.
    pub(super) reaper_checker: SingletonChecker,
    pub(super) live: Arc<LiveUploads>,
    pub(super) history: Mutex<History>,
    /// Whether clients may start new operations.
    open: AtomicBool,
}

impl Shared {
    /// Returns the registry of a random running node.
    pub(super) fn random_registry(&self, rng: &mut StdRng) -> Option<Registry> {
        let doors = self.registries.lock();
        let count = doors.len();
        (count > 0).then(|| doors.values().nth(rng.random_range(0..count)).cloned())?
    }

    pub(super) fn is_open(&self) -> bool {
        self.open.load(Ordering::Relaxed)
    }

    /// Returns a number that increases every 700 ms. Clients derive image IDs from it, so that they all work on the
    /// same few images and move on to new ones together.
    pub(super) fn window(&self) -> u128 {
        self.began.elapsed().as_millis() / 700
    }
}

/// Sleeps for a random time of up to `most` milliseconds.
pub(super) async fn pause(rng: &mut StdRng, most: u64) {
    let pause = Duration::from_millis(rng.random_range(0..=most));
    tokio::time::sleep(pause).await;
}

/// The complete state of one simulation.
pub(super) struct World {
    pub(super) rng: StdRng,
    pub(super) now: u64,
    pub(super) hosts: BTreeMap<u64, Host>,
    pub(super) network: Network,
    pub(super) shared: Arc<Shared>,
    pub(super) invariants: Invariants,
    /// Client tasks, which outlive node restarts.
    pub(super) clients: JoinSet<()>,
    pub(super) faults: Faults,
    next_id: u64,
    trace: DefaultHasher,
}

impl World {
    /// Starts a cluster of three founding nodes, and a random number of nodes that join them.
    pub(super) fn start_cluster(seed: u64, scenario: Scenario) -> Self {
        let has_own_stores = !matches!(scenario, Scenario::Registry);
        let mut rng = StdRng::seed_from_u64(Random::new(seed).next_u64());
        let shared = Arc::new(Shared {
            began: Instant::now(),
            registries: Mutex::default(),
            objects: Objects::default(),
            scenario,
            reaper_checker: SingletonChecker::default(),
            live: Arc::default(),
            open: AtomicBool::new(true),
            history: Mutex::default(),
        });
        let mut world = Self {
            now: 0,
            hosts: BTreeMap::new(),
            network: Network::default(),
            shared,
            invariants: Invariants::default(),
            clients: JoinSet::new(),
            faults: Faults::new(&mut rng),
            next_id: 1,
            trace: DefaultHasher::new(),
            rng,
        };
        for _ in 0..3 {
            world.add(None, Beginning::Group(vec![1, 2, 3]));
        }
        // Occasionally build a large cluster, in which most nodes are learners.
        let more = match world.rng.random_range(0..40) {
            _ if has_own_stores => world.rng.random_range(0..=2),
            0 => 12,
            _ => world.rng.random_range(0..=4),
        };
        for _ in 0..more {
            let node = world.add(None, Beginning::Joining);
            let join = workers::join(Arc::clone(&world.shared), node, false);
            world.clients.spawn(join);
        }
        if has_own_stores {
            return world;
        }
        for _ in 0..3 {
            let rng = StdRng::seed_from_u64(world.rng.next_u64());
            let ask = clients::run_recorded_client(Arc::clone(&world.shared), rng);
            world.clients.spawn(ask);
        }
        let rng = StdRng::seed_from_u64(world.rng.next_u64());
        let meddle = clients::send_random_commands(Arc::clone(&world.shared), rng);
        world.clients.spawn(meddle);
        world
    }

    /// Adds a machine and starts its node. Returns the node's record for the registry.
    pub(super) fn add(
        &mut self,
        name: Option<String>,
        beginning: Beginning,
    ) -> glimpse_registry::cluster::Node {
        let id = self.next_id;
        self.next_id += 1;
        let name = name.unwrap_or_else(|| format!("node-{id}"));
        let mut host = Host::new(id, name, beginning, &mut self.rng);
        host.start(&self.shared, &self.network.wire, &mut self.rng)
            .unwrap();
        let node = host.node.clone();
        self.hosts.insert(id, host);
        node
    }

    /// Runs the main phase, with clients and faults active.
    pub(super) async fn run(&mut self) {
        for _ in 0..RUN_MS {
            self.inject_faults();
            self.step().await;
        }
    }

    /// Advances the simulation by one millisecond.
    pub(super) async fn step(&mut self) {
        self.now += 1;
        for message in self.network.take_due(self.now) {
            if let Some(host) = self.hosts.get_mut(&message.to)
                && let Some(running) = &host.running
            {
                running.registry.receive(message);
                host.has_new_message = true;
            }
        }
        for (id, host) in &mut self.hosts {
            if host.stalled > self.now {
                continue;
            }
            let Some(running) = &mut host.running else {
                continue;
            };
            propagate_panic(running.tasks.try_join_next());
            match running.group.turn() {
                Ok(false) => {}
                Ok(true) => {
                    let core = running.group.core();
                    self.invariants
                        .check(core, std::mem::take(&mut host.has_new_message));
                    let status = core.status();
                    (self.now, id, status.term, status.committed).hash(&mut self.trace);
                }
                Err(fault) => {
                    assert!(host.has_disk_fault, "node {id}: {fault}");
                    host.power_cut(&self.shared, &mut self.rng);
                }
            }
        }
        self.network.schedule_sent(self.now, &mut self.rng);
        propagate_panic(self.clients.try_join_next());
        // All other tasks run during this sleep.
        tokio::time::sleep(Duration::from_millis(1)).await;
    }

    /// Ends all faults and stops clients from starting new operations.
    pub(super) fn end_faults(&mut self) {
        self.faults.end();
        self.shared.open.store(false, Ordering::Relaxed);
        self.network.heal();
        self.repair_disks();
        self.restart_down_nodes();
    }

    /// Ends all faults and waits until the cluster has recovered and all nodes agree.
    pub(super) async fn wait_for_recovery(&mut self) {
        self.end_faults();
        // A lease ends only when the reaper's own clock says so, and clocks that have jumped stay wrong.
        let until = self.now + RECOVERY_TIMEOUT_MS + self.clock_skew_ms();
        while !(self.is_cluster_healthy() && self.is_cleaned_up()) {
            assert!(self.now < until, "not all is well again: {}", self.report());
            self.step().await;
            self.restart_down_nodes();
            self.remove_replaced_hosts();
        }
        // Stop all writers, so that the nodes can be compared.
        self.clients.shutdown().await;
        for host in self.hosts.values_mut() {
            if let Some(running) = &mut host.running {
                running.tasks.shutdown().await;
            }
        }
        while !self.has_converged() {
            assert!(
                self.now < until,
                "the nodes do not agree: {}",
                self.report()
            );
            self.step().await;
        }
    }

    /// Returns how far the slowest clock is behind the fastest one, or behind the registry's time if that is later.
    fn clock_skew_ms(&self) -> u64 {
        let clocks = self.hosts.values().map(|host| host.clock.wall());
        let registries = self.shared.registries.lock();
        let recorded = registries
            .values()
            .map(|registry| Duration::from_micros(registry.read_local().time().0));
        let latest = clocks.clone().chain(recorded).max().unwrap_or_default();
        let earliest = clocks.min().unwrap_or(latest);
        (latest - earliest).as_millis() as u64
    }

    /// Repairs all disks.
    pub(super) fn repair_disks(&mut self) {
        for host in self.hosts.values_mut() {
            host.clear_disk_faults(&self.shared, &mut self.rng);
        }
    }

    /// Starts the nodes that are down.
    pub(super) fn restart_down_nodes(&mut self) {
        let down = self.hosts.iter().filter(|(_, host)| host.running.is_none());
        let down: Vec<u64> = down.map(|(id, _)| *id).collect();
        for id in down {
            let Some(host) = self.hosts.get_mut(&id) else {
                continue;
            };
            if let Err(error) = host.start(&self.shared, &self.network.wire, &mut self.rng) {
                assert!(host.has_disk_fault, "node {id} does not start: {error}");
                host.power_cut(&self.shared, &mut self.rng);
            } else {
                self.interrupt(id);
            }
        }
    }

    /// Returns the status of the leader with the highest term.
    pub(super) fn leader(&self) -> Option<Status> {
        let doors = self.shared.registries.lock();
        let status = doors.values().map(Registry::status);
        let leaders = status.filter(|status| status.leads);
        leaders.max_by_key(|status| status.term)
    }

    /// Returns true if there is a leader, and both the registry and the Raft group have all machines as members, with
    /// enough voters and none lagging far behind.
    pub(super) fn is_cluster_healthy(&self) -> bool {
        let Some(leader) = self.leader() else {
            return false;
        };
        let doors = self.shared.registries.lock();
        let known = doors.get(&leader.leader).map(Registry::read_local);
        let known = known
            .map(|view| view.cluster().unwrap())
            .unwrap_or_default();
        let is_known = |id| known.live().any(|node| node.raft_id == id);
        if !self.hosts.keys().all(|id| is_known(*id)) {
            return false;
        }
        let members = leader.members.iter().map(|member| member.raft_id);
        let voters = leader.members.iter().filter(|member| member.votes).count();
        let odd = (self.hosts.len().min(5) - 1) | 1;
        !leader.changing
            && members.eq(self.hosts.keys().copied())
            && voters >= odd.min(5)
            && leader
                .members
                .iter()
                .all(|member| member.matched + 100 >= leader.committed)
    }

    /// Returns true if no uploads remain, and no pending deletions except those that the reaper must keep.
    fn is_cleaned_up(&self) -> bool {
        let view = self
            .shared
            .registries
            .lock()
            .values()
            .next()
            .map(Registry::read_local);
        let must_stay = |pending| match &self.shared.scenario {
            Scenario::Repair(storage) => storage.is_remnant_of_lost_image(&self.shared, &pending),
            Scenario::Registry | Scenario::DiskLoss(_) => false,
        };
        view.is_some_and(|view| {
            let deletes = view.pending_deletes(0, usize::MAX).unwrap();
            view.uploads(None, 1).unwrap().is_empty() && deletes.into_iter().all(must_stay)
        })
    }

    /// Returns true if all nodes have applied the log up to the same index.
    fn has_converged(&self) -> bool {
        let mut applied = self.hosts.values().map(|host| {
            let running = host.running.as_ref()?;
            let status = running.registry.status();
            (status.applied == status.committed).then_some(status.applied)
        });
        let first = applied.next().flatten();
        first.is_some() && applied.all(|one| one == first)
    }

    /// Formats the status of every node for a failure message.
    fn report(&self) -> String {
        let hosts = self.hosts.iter().map(|(id, host)| {
            let status = host
                .running
                .as_ref()
                .map(|running| running.registry.status());
            format!("\n{id}: clock {:?}, {status:?}", host.clock.wall())
        });
        let views = self.shared.registries.lock();
        let left = views.values().next().map(Registry::read_local).map(|view| {
            let (uploads, deletes) = (view.uploads(None, 9), view.pending_deletes(0, 9));
            format!("\n{:?}\n{uploads:?}\n{deletes:?}", view.cluster())
        });
        hosts.chain(left).collect()
    }

    /// Returns a hash of the run's events, used to check determinism.
    pub(super) fn trace(&self) -> u64 {
        self.trace.finish()
    }
}

/// Propagates a task's panic, which means that one of its checks failed.
fn propagate_panic(ended: Option<Result<(), JoinError>>) {
    if let Some(Err(error)) = ended
        && error.is_panic()
    {
        std::panic::resume_unwind(error.into_panic());
    }
}
