//! The nodes and hosts of one run, their boots, and the figures that result.

use std::{
    collections::HashMap,
    ops::Range,
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep, timeout},
};

use super::{
    executor::join_in_order,
    network::{Link, RATE},
    transport::{CHUNK_BYTES, FRAME_BYTES, Requests},
};
use crate::{
    failover::{Failover, STALL_TIMES, Source, Timing},
    history::{AVOIDANCE, History},
    relay::Relay,
    tracker::Tracker,
};

/// When the boots begin, and when a run has failed.
const START_TIMES: Range<Duration> = Duration::ZERO..Duration::from_millis(50);
const TIME_LIMIT: Duration = Duration::from_secs(600);

/// As in the edge's `send` and `group`, and in the node's `groups`.
const MAX_SECOND_SOURCE_SENDS: usize = 2;
const MAX_UNREACHABLE_PEERS: u32 = 3;
const SUSPENSION: Duration = Duration::from_secs(20);

#[derive(Debug, Clone)]
pub(super) struct Scenario {
    pub(super) hosts: usize,
    /// Nodes know nothing of each other, and each request goes to a random one.
    pub(super) nodes: usize,
    pub(super) node_rate: u32,
    /// How many chunks a boot reads, one after another. They are scattered, so none is read ahead.
    pub(super) chunks: u8,
    pub(super) shares: bool,
    /// A failure, and the positions of the hosts that have it among the callers of the first chunk.
    pub(super) failure: Option<(Failure, Range<usize>)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Failure {
    /// The edge ends in the middle of the first chunk, and its connections are refused.
    Killed,
    /// The edge stops at the same point, and its connections stay open.
    Frozen,
    /// The link has a twentieth of its rate.
    Slow,
    /// All chunks that the edge sends have wrong data.
    Lying,
    /// Attempts to connect to the edge get no response.
    Firewalled,
}

/// Amounts of data are in copies of what a boot reads, and include requests, referrals and handshakes.
#[derive(Debug, PartialEq)]
pub(super) struct Figures {
    /// Leaves out the hosts that are killed, frozen or slow.
    pub(super) slowest_boot: Duration,
    /// What the busiest node and the busiest host have sent.
    pub(super) node_copies: f64,
    pub(super) busiest_host_copies: f64,
    /// What the average host has sent and received.
    pub(super) mean_host_traffic: f64,
    /// The most chunks that one host has sent at once, and the most connections that one has kept to peers.
    pub(super) most_sends: usize,
    pub(super) most_connections: usize,
    pub(super) reports_of_failed_hosts: usize,
}

pub(super) struct Fleet {
    scenario: Scenario,
    nodes: Vec<Node>,
    pub(super) hosts: Vec<Host>,
    first_chunk_callers: Mutex<usize>,
    random: Mutex<StdRng>,
}

pub(super) struct Node {
    pub(super) link: Link,
    tracker: Mutex<Tracker>,
    /// When each host was last complained of.
    complaints: Mutex<HashMap<u64, Instant>>,
}

pub(super) struct Host {
    pub(super) link: Link,
    pub(super) history: History,
    pub(super) second_source_sends: Semaphore,
    /// Each running send holds a clone.
    pub(super) sends: Arc<()>,
    pub(super) state: Mutex<HostState>,
}

#[derive(Default)]
pub(super) struct HostState {
    pub(super) failure: Option<Failure>,
    /// True once the host has been killed or frozen.
    pub(super) is_stopped: bool,
    /// How many of the boot's chunks are stored, and the relay of the next one.
    pub(super) stored_chunks: u8,
    pub(super) relay: Weak<Relay>,
    /// The peers to which an idle connection is open.
    pub(super) connections: Vec<usize>,
    pub(super) complaint: Option<(usize, Instant)>,
    pub(super) unreachable_peers: u32,
    pub(super) most_sends: usize,
    /// How often the fetches of other hosts have found a fault in this one.
    pub(super) reports: usize,
}

impl Scenario {
    pub(super) fn with_hosts(hosts: usize) -> Self {
        Self {
            hosts,
            nodes: 1,
            node_rate: RATE,
            chunks: 5,
            shares: true,
            failure: None,
        }
    }

    pub(super) async fn run(&self, seed: u64) -> Figures {
        let fleet = Fleet {
            scenario: self.clone(),
            nodes: Vec::from_iter((0..self.nodes).map(|_| Node::new(self.node_rate))),
            hosts: Vec::from_iter((0..self.hosts).map(|_| Host::new())),
            first_chunk_callers: Mutex::default(),
            random: Mutex::new(StdRng::seed_from_u64(seed)),
        };
        let boots = Vec::from_iter((0..self.hosts).map(|id| fleet.boot(id)));
        let times = timeout(TIME_LIMIT, join_in_order(boots)).await;
        fleet.figures(&times.expect("all boots end"))
    }
}

impl Node {
    fn new(rate: u32) -> Self {
        Self {
            link: Link::new(rate),
            tracker: Mutex::default(),
            complaints: Mutex::default(),
        }
    }
}

impl Host {
    fn new() -> Self {
        Self {
            link: Link::new(RATE),
            history: History::default(),
            second_source_sends: Semaphore::new(MAX_SECOND_SOURCE_SENDS),
            sends: Arc::default(),
            state: Mutex::default(),
        }
    }

    pub(super) fn has(&self, failure: Failure) -> bool {
        self.state.lock().failure == Some(failure)
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.state.lock().is_stopped
    }

    fn recent_complaint(&self) -> Option<usize> {
        let (peer, at) = self.state.lock().complaint?;
        (at.elapsed() < AVOIDANCE).then_some(peer)
    }

    fn is_cut_off(&self) -> bool {
        self.recent_complaint().is_some()
            && self.state.lock().unreachable_peers >= MAX_UNREACHABLE_PEERS
    }
}

impl Fleet {
    pub(super) fn random_time(&self, range: Range<Duration>) -> Duration {
        self.random.lock().random_range(range)
    }

    pub(super) fn random_node(&self) -> &Node {
        &self.nodes[self.random.lock().random_range(0..self.nodes.len())]
    }

    /// Returns how long the host took to read the boot's chunks, or `None` if it could not.
    async fn boot(&self, id: usize) -> Option<Duration> {
        let host = &self.hosts[id];
        sleep(self.random_time(START_TIMES)).await;

        let began = Instant::now();
        for chunk in 0..self.scenario.chunks {
            let timing = Timing {
                check_interval: host.history.check_interval(true),
                stall_time: self.random_time(STALL_TIMES),
                waits_for_link: false,
                upstream_has_ranges: true,
                skips_to_upstream: true,
            };
            let may_refer = self.scenario.shares && !host.is_cut_off();
            let relay = Relay::new(0, CHUNK_BYTES, None);
            host.state.lock().relay = Arc::downgrade(&relay);

            let requests = Requests::new(self, id, chunk);
            let fetch = Failover::new(&requests, relay, timing, [Source::Upstream { may_refer }]);
            let (_, took) = fetch.run().await.ok()?;
            if may_refer {
                host.history.record_duration(true, took);
            }
            host.state.lock().stored_chunks += 1;
        }
        Some(began.elapsed())
    }

    /// Returns the peers to which `node` refers the host `id`.
    pub(super) fn refer(&self, node: &Node, id: usize, chunk: u8) -> Vec<usize> {
        if chunk == 0 {
            self.assign_failure(&self.hosts[id]);
        }
        let mut complaints = node.complaints.lock();
        if let Some(peer) = self.hosts[id].recent_complaint() {
            complaints.insert(peer as u64, Instant::now());
        }

        let mut tracker = node.tracker.lock();
        let peers = tracker.refer([chunk; 32], id as u64, true, |peer| {
            let complaint = complaints.get(&peer);
            complaint.is_none_or(|at| at.elapsed() >= SUSPENSION)
        });
        peers.into_iter().map(|peer| peer as usize).collect()
    }

    /// Gives the next caller of the first chunk the scenario's failure, if it has the position for that.
    fn assign_failure(&self, host: &Host) {
        let mut callers = self.first_chunk_callers.lock();
        if let Some((failure, positions)) = &self.scenario.failure
            && positions.contains(&*callers)
        {
            host.state.lock().failure = Some(*failure);
            if *failure == Failure::Slow {
                host.link.set_rate(RATE / 20);
            }
        }
        *callers += 1;
    }

    fn figures(&self, boot_times: &[Option<Duration>]) -> Figures {
        let copy = FRAME_BYTES as f64 * f64::from(self.scenario.chunks);
        let node_bytes = self.nodes.iter().map(|node| node.link.sent()).max();
        let mut figures = Figures {
            slowest_boot: Duration::ZERO,
            node_copies: node_bytes.unwrap_or(0) as f64 / copy,
            busiest_host_copies: 0.0,
            mean_host_traffic: 0.0,
            most_sends: 0,
            most_connections: 0,
            reports_of_failed_hosts: 0,
        };

        for (host, time) in self.hosts.iter().zip(boot_times) {
            if !(host.is_stopped() || host.has(Failure::Slow)) {
                let time = time.expect("a running host gets every chunk");
                figures.slowest_boot = figures.slowest_boot.max(time);
            }
            let sent = host.link.sent() as f64 / copy;
            let received = host.link.received() as f64 / copy;
            figures.busiest_host_copies = figures.busiest_host_copies.max(sent);
            figures.mean_host_traffic += (sent + received) / self.hosts.len() as f64;

            let state = host.state.lock();
            figures.most_sends = figures.most_sends.max(state.most_sends);
            figures.most_connections = figures.most_connections.max(state.connections.len());
            if state.failure.is_some() {
                figures.reports_of_failed_hosts += state.reports;
            }
        }
        figures
    }
}
