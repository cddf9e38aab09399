//! Fault injection. Each run enables its own random subset of faults, so that rare faults also occur without the common
//! ones.

use std::{sync::Arc, time::Duration};

use glimpse_registry::Error;
use glimpse_replication::{Beginning, testing::SimDisk};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};

use super::{
    host::Host,
    workers,
    world::{Scenario, World, pause},
};

/// A kind of injected fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// One node is partitioned from all others in both directions.
    Isolated,
    /// One direction between two nodes is cut.
    OneWay,
    /// The cluster is partitioned into two halves.
    Split,
    /// Messages are lost, delayed, reordered and duplicated.
    BadNetwork,
    /// A machine loses power.
    PowerCut,
    /// A machine loses power in the middle of a write.
    TornWrite,
    /// A disk operation, such as a read, write or fsync, fails.
    DiskError,
    /// A disk fills up.
    FullDisk,
    /// A disk stalls for a while.
    SlowDisk,
    /// A machine's wall clock jumps.
    ClockJump,
    /// A node is asked to transfer leadership.
    LeadershipTransfer,
    /// A machine is replaced by another one, whether or not it still works.
    Replaced,
    /// A bit flips in an old part of a node's log. The node is then replaced.
    BitRot,
}

const ALL: [Fault; 13] = [
    Fault::Isolated,
    Fault::OneWay,
    Fault::Split,
    Fault::BadNetwork,
    Fault::PowerCut,
    Fault::TornWrite,
    Fault::DiskError,
    Fault::FullDisk,
    Fault::SlowDisk,
    Fault::ClockJump,
    Fault::LeadershipTransfer,
    Fault::Replaced,
    Fault::BitRot,
];

/// The fault injection state of one run.
pub(super) struct Faults {
    chosen: Vec<Fault>,
    /// Probability of a new fault in each millisecond.
    rate: f64,
    /// Raft IDs of the nodes that have been replaced but are still running.
    leaving: Vec<u64>,
}

impl Faults {
    pub(super) fn new(rng: &mut StdRng) -> Self {
        let count = rng.random_range(1..=ALL.len());
        Self {
            chosen: ALL.sample(rng, count).copied().collect(),
            rate: *[0.001, 0.004, 0.012].choose(rng).unwrap(),
            leaving: Vec::new(),
        }
    }

    /// Disables the faults that replace a machine, and with it its disks.
    pub(super) fn exclude_replacements(&mut self) {
        self.chosen
            .retain(|fault| !matches!(fault, Fault::Replaced | Fault::BitRot));
    }

    /// Stops injecting faults.
    pub(super) fn end(&mut self) {
        self.chosen.clear();
    }
}

impl World {
    /// Injects and repairs faults for the current millisecond.
    pub(super) fn inject_faults(&mut self) {
        self.remove_replaced_hosts();
        self.disturb_elections();
        if !self.rng.random_bool(self.faults.rate) {
            return;
        }
        if self.rng.random_bool(0.3) {
            self.network.heal();
            self.repair_disks();
        }
        if self.rng.random_bool(0.6) {
            self.restart_down_nodes();
        }
        let Some(fault) = self.faults.chosen.choose(&mut self.rng).copied() else {
            return;
        };
        let ids: Vec<u64> = self.hosts.keys().copied().collect();
        let id = *ids.choose(&mut self.rng).unwrap();
        let other = *ids.choose(&mut self.rng).unwrap();
        let soon = self.rng.random_range(0..40);
        let host = self.hosts.get_mut(&id).unwrap();
        let disk = if self.rng.random_bool(0.5) {
            host.log.clone()
        } else {
            host.tables.clone()
        };
        match fault {
            Fault::Isolated => {
                for other in ids {
                    self.network.cut_links.extend([(id, other), (other, id)]);
                }
            }
            Fault::OneWay => drop(self.network.cut_links.insert((id, other))),
            Fault::Split => {
                let (left, right) = ids.split_at(ids.len() / 2);
                for one in left {
                    for other in right {
                        self.network
                            .cut_links
                            .extend([(*one, *other), (*other, *one)]);
                    }
                }
            }
            Fault::BadNetwork => {
                self.network.loss = self.rng.random_range(0.0..0.3);
                self.network.duplication = self.rng.random_range(0.0..0.3);
                self.network.delay = self.rng.random_range(0..60);
            }
            Fault::PowerCut => {
                host.power_cut(&self.shared, &mut self.rng);
                if self.rng.random_bool(0.5) {
                    // Sometimes the dead node's address refuses connections, so that the other nodes notice at once.
                    for registry in self.shared.registries.lock().values() {
                        registry.report_peer_exit(id);
                    }
                }
            }
            Fault::TornWrite => {
                host.has_disk_fault = true;
                disk.cut_at(disk.operations() + soon);
            }
            Fault::DiskError => {
                host.has_disk_fault = true;
                disk.fail_at(disk.operations() + soon);
            }
            Fault::FullDisk => {
                host.has_disk_fault = true;
                disk.set_capacity(Some(disk.used() + 1000 * soon as usize));
            }
            Fault::SlowDisk => host.stalled = self.now + self.rng.random_range(0..600),
            Fault::ClockJump => host
                .clock
                .jump(self.rng.random_range(-5_000_000..5_000_000)),
            Fault::LeadershipTransfer => {
                if let Some(running) = &host.running {
                    let registry = running.registry.clone();
                    self.clients.spawn(async move {
                        registry.hand_over(None, Duration::from_secs(1)).await;
                    });
                }
            }
            Fault::Replaced => {
                let works = self.rng.random_bool(0.5);
                // Replace a node only in a healthy cluster, because data that a majority has lost cannot be recovered.
                if self.is_cluster_healthy() {
                    self.replace_node(id, works);
                }
            }
            Fault::BitRot => self.corrupt_log(id),
        }
    }

    /// Restarts a node that has voted while there is no leader yet, to check that it remembers its vote.
    fn disturb_elections(&mut self) {
        if !self.faults.chosen.contains(&Fault::PowerCut) || !self.rng.random_bool(0.1) {
            return;
        }
        let has_voted = |host: &&mut Host| {
            let group = host.running.as_ref().map(|running| &running.group);
            group.is_some_and(|group| {
                let (vote, leader) = (group.core().vote(), group.core().status().leader);
                leader == 0 && vote != 0 && vote != host.node.raft_id
            })
        };
        if let Some(host) = self.hosts.values_mut().find(has_voted) {
            host.power_cut(&self.shared, &mut self.rng);
            self.restart_down_nodes();
        }
    }

    /// Removes the machines of replaced nodes that are no longer cluster members.
    pub(super) fn remove_replaced_hosts(&mut self) {
        if self.faults.leaving.is_empty() {
            return;
        }
        let Some(leader) = self.leader().filter(|leader| !leader.changing) else {
            return;
        };
        let is_member = |id: &u64| leader.members.iter().any(|member| member.raft_id == *id);
        let leaving = &mut self.faults.leaving;
        let gone: Vec<u64> = leaving.extract_if(.., |id| !is_member(id)).collect();
        for id in gone {
            self.remove_host(id);
        }
    }

    /// Flips a bit in the oldest log segment of a node. The node must refuse to start, and is then replaced.
    fn corrupt_log(&mut self, id: u64) {
        if !self.is_cluster_healthy() {
            return;
        }
        let host = self.hosts.get_mut(&id).unwrap();
        // Copy the log before the power cut, which may leave a partly written frame in which corruption is
        // undetectable.
        let mut image = host.log.image();
        host.power_cut(&self.shared, &mut self.rng);
        let mut segments = image.iter_mut().filter(|(name, _)| name.ends_with(".log"));
        // Require a second segment, because corruption in the last frame would look like a torn write.
        let (Some((_, oldest)), Some(_)) = (segments.next(), segments.next()) else {
            return;
        };
        // Pick a non-zero byte, which cannot be padding between frames.
        let mut written = oldest.iter_mut().filter(|byte| **byte != 0);
        let place = self.rng.random_range(0..100);
        *written.nth(place).unwrap() ^= 1 << self.rng.random_range(0..8);
        host.log = SimDisk::from_image(image);
        let started = host.start(&self.shared, &self.network.wire, &mut self.rng);
        assert!(started.is_err(), "node {id} takes a log with a changed bit");
        self.replace_node(id, false);
    }

    /// Replaces node `id` with a new machine of the same name. If `works` is set, the old machine keeps running.
    pub(super) fn replace_node(&mut self, id: u64, works: bool) {
        let name = self.hosts[&id].node.name.clone();
        if works {
            self.lose_disks(id, false);
            self.faults.leaving.push(id);
        } else {
            self.remove_host(id);
        }
        let node = self.add(Some(name), Beginning::Joining);
        self.interrupt(node.raft_id);
        let join = workers::join(Arc::clone(&self.shared), node, true);
        self.clients.spawn(join);
    }

    /// Removes node `id` from a healthy cluster of at least five, and then its machine.
    pub(super) fn remove_node(&mut self, id: u64) {
        let is_possible = self.hosts.len() >= 5 && self.hosts.contains_key(&id);
        if !is_possible || !self.faults.leaving.is_empty() || !self.is_cluster_healthy() {
            return;
        }
        self.lose_disks(id, false);
        self.faults.leaving.push(id);
        let shared = Arc::clone(&self.shared);
        let mut rng = StdRng::seed_from_u64(id);
        self.clients.spawn(async move {
            loop {
                if let Some(registry) = shared.random_registry(&mut rng)
                    && let Ok(_) | Err(Error::Rejected(_)) = registry.remove_node(id).await
                {
                    return;
                }
                pause(&mut rng, 100).await;
            }
        });
    }

    /// Sometimes schedules another power cut soon after a node starts, while it is catching up.
    pub(super) fn interrupt(&mut self, id: u64) {
        if !self.faults.chosen.contains(&Fault::TornWrite) || self.rng.random_bool(0.5) {
            return;
        }
        if let Some(host) = self.hosts.get_mut(&id) {
            host.has_disk_fault = true;
            let (disk, most) = if self.rng.random_bool(0.5) {
                (&host.log, 12)
            } else {
                (&host.tables, 60)
            };
            disk.cut_at(disk.operations() + self.rng.random_range(0..most));
        }
    }

    fn lose_disks(&self, id: u64, are_gone: bool) {
        if let Scenario::Repair(estate) = &self.shared.scenario {
            estate.lose_disks(&self.shared, id, are_gone);
        }
    }

    fn remove_host(&mut self, id: u64) {
        self.lose_disks(id, true);
        if let Some(mut host) = self.hosts.remove(&id) {
            host.power_cut(&self.shared, &mut self.rng);
        }
    }
}
