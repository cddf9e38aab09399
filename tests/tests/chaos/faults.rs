//! The faults that the chaos test injects into the nodes, one at a time.

use std::{
    collections::BTreeMap,
    process::Command,
    time::{Duration, Instant},
};

use glimpse_tests::{Node, Random, Signal, SmallDisk};
use tokio::time::sleep;

/// Returns the Unix group ID by which firewall rules identify a node's packets.
pub fn node_group_id(number: usize) -> usize {
    61_000 + number
}

fn run(program: &str, args: &str) {
    let mut command = Command::new(program);
    command.args(args.split(' '));
    assert!(command.status().unwrap().success(), "{command:?}");
}

/// Firewall rules for the traffic between nodes. They are removed when this value is dropped.
struct Network {
    ports: Vec<u16>,
}

const TABLE: &str = "inet glimpse_chaos";

impl Network {
    fn new(ports: Vec<u16>) -> Self {
        run("nft", &format!("add table {TABLE}"));
        let chain = "{ type filter hook output priority 0 ; }";
        run("nft", &format!("add chain {TABLE} sent {chain}"));
        Self { ports }
    }

    /// Drops packets from one node to another: all of them, or only those above the rate limit in `over`.
    fn drop_packets(&self, from: usize, to: usize, over: &str) {
        let group = node_group_id(from);
        let port = self.ports[to];
        let rule = format!("meta skgid {group} tcp dport {port} {over}drop");
        run("nft", &format!("add rule {TABLE} sent {rule}"));
    }

    fn heal(&self) {
        run("nft", &format!("flush chain {TABLE} sent"));
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        run("nft", &format!("delete table {TABLE}"));
    }
}

pub struct Faults {
    network: Network,
    disk: SmallDisk,
    random: Random,
    counts: BTreeMap<&'static str, usize>,
}

impl Faults {
    pub fn new(ports: Vec<u16>, disk: SmallDisk, random: Random) -> Self {
        Self {
            network: Network::new(ports),
            disk,
            random,
            counts: BTreeMap::new(),
        }
    }

    /// Returns how often each fault was injected.
    pub fn summary(&self) -> String {
        format!("{:?}", self.counts)
    }

    /// Injects faults for the given time. Afterwards all nodes are running and can reach each other.
    pub async fn run(&mut self, nodes: &mut [Node], time: Duration) {
        let started_at = Instant::now();
        while started_at.elapsed() < time {
            let node = self.random.below(nodes.len());
            let other = self.random.below(nodes.len());
            let others = (0..nodes.len()).filter(|one| *one != node);
            let what = match self.random.below(7) {
                0 | 1 => {
                    nodes[node].kill();
                    "killed"
                }
                2 => {
                    nodes[node].signal(Signal::STOP);
                    "stopped"
                }
                3 => {
                    for other in others {
                        self.network.drop_packets(node, other, "");
                        self.network.drop_packets(other, node, "");
                    }
                    "cut off"
                }
                4 => {
                    self.network.drop_packets(node, other, "");
                    "cut one way"
                }
                5 => {
                    for other in others {
                        self.network
                            .drop_packets(node, other, "limit rate over 50 kbytes/second ");
                    }
                    "slowed down"
                }
                _ => {
                    self.disk.fill();
                    "full disk"
                }
            };
            *self.counts.entry(what).or_default() += 1;
            self.pause(3000).await;
            self.repair(nodes, node, what).await;
            self.pause(1500).await;
        }
    }

    async fn pause(&mut self, most: usize) {
        let pause = self.random.below(most) as u64;
        sleep(Duration::from_millis(pause)).await;
    }

    async fn repair(&mut self, nodes: &mut [Node], node: usize, what: &str) {
        self.network.heal();
        self.disk.free();
        if what == "stopped" {
            nodes[node].signal(Signal::CONT);
        }
        for node in nodes {
            // A node whose disk was full may have exited.
            if !node.is_running() {
                node.kill();
                node.restart().await;
            }
        }
    }
}
