//! Many compute hosts boot one new image at the same moment. The node and each host have a network namespace, CUBIC, and
//! a link that is limited in both directions. Each host runs an edge and its mount. The `headline` suite makes rows
//! of this.

mod disk;
mod host;
mod mounts;

use std::{
    sync::Barrier,
    time::{Duration, Instant},
};

use anyhow::Result;

pub(crate) use self::disk::Disk;
use self::host::ComputeHost;
use super::{
    join_thread,
    network::Network,
    nodes::{ALL_ADMINS, Node},
    wait_until,
};
use crate::{Options, rows::curl};

/// The links are so slow that two cores can run 48 hosts without becoming the limit.
const LINK_MBITS: u32 = 20;

/// The default of `edge.nova.completion_delay`.
const COMPLETION_DELAY: Duration = Duration::from_secs(15);

/// Returns the least seconds that `bytes` take on one link, with the headers of TCP, IP and Ethernet.
pub(crate) fn link_seconds(bytes: u64) -> f64 {
    bytes as f64 * 1514.0 / 1448.0 * 8.0 / (f64::from(LINK_MBITS) * 1e6)
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sharing {
    On,
    Off,
}

/// A node with one image, and hosts that offer it and have none of its data. The fields are dropped in order.
pub(crate) struct Fleet<'a> {
    hosts: Vec<ComputeHost>,
    node: Node,
    network: Network,
    disk: &'a Disk,
    image: String,
}

/// The result of booting the image on all hosts.
pub(crate) struct Boots {
    pub(crate) slowest_seconds: f64,
    /// What the node had sent when the last boot ended, with all headers.
    pub(crate) node_bytes: u64,
    began: Instant,
    node_bytes_before: u64,
    /// The disks stay open, as those of running guests do.
    _open_disks: Vec<std::fs::File>,
}

/// The result of fetching the rest of the image on all hosts.
pub(crate) struct Completion {
    /// The time from the start of the boots until the last host has the whole image, less [`COMPLETION_DELAY`].
    pub(crate) seconds: f64,
    /// What the node has sent since the start of the boots, in copies of the image's file.
    pub(crate) node_copies: f64,
}

impl<'a> Fleet<'a> {
    pub(crate) fn start(
        options: &Options,
        disk: &'a Disk,
        count: usize,
        sharing: Sharing,
    ) -> Result<Self> {
        let network = Network::new()?;
        let node =
            Node::start_upstream(options, network.add_limited_host(LINK_MBITS)?, ALL_ADMINS)?;
        let mut hosts = Vec::new();
        for number in 0..count {
            let host = network.add_limited_host(LINK_MBITS)?;
            hosts.push(ComputeHost::start(options, number, host, &node, sharing)?);
        }

        // The image comes last, because its announcement also makes each edge look for its mount.
        let image = disk.publish(&node)?;
        wait_until("the links in _base", || {
            Ok(hosts.iter().all(|host| host.entry().is_ok()))
        })?;
        Ok(Self {
            hosts,
            node,
            network,
            disk,
            image,
        })
    }

    /// Boots the image on all hosts at once. Fails if Nova would have to download it on one of them.
    pub(crate) fn boot(&self) -> Result<Boots> {
        let node_bytes_before = self.node.host.bytes_sent()?;
        let start = Barrier::new(self.hosts.len() + 1);
        let (began, disks) = std::thread::scope(|scope| {
            let mut threads = Vec::new();
            for host in &self.hosts {
                let start = &start;
                threads.push(scope.spawn(move || {
                    start.wait();
                    self.disk.boot(&host.entry()?)
                }));
            }
            let began = Instant::now();
            start.wait();
            let disks = threads.into_iter().map(join_thread);
            (began, disks.collect::<Result<Vec<_>>>())
        });

        Ok(Boots {
            slowest_seconds: began.elapsed().as_secs_f64(),
            node_bytes: self.node.host.bytes_sent()? - node_bytes_before,
            began,
            node_bytes_before,
            _open_disks: disks?,
        })
    }

    /// Waits until a complete file has replaced the image's link on every host.
    pub(crate) fn complete(&self, boots: &Boots) -> Result<Completion> {
        for host in &self.hosts {
            let entry = host.entry()?;
            wait_until("the whole image", || Ok(!entry.is_symlink()))?;
        }
        let took = boots.began.elapsed().saturating_sub(COMPLETION_DELAY);
        let sent = self.node.host.bytes_sent()? - boots.node_bytes_before;

        for host in &self.hosts {
            self.disk.verify_copy(&host.entry()?)?;
        }
        Ok(Completion {
            seconds: took.as_secs_f64(),
            node_copies: sent as f64 / self.disk.file_bytes as f64,
        })
    }

    /// Returns the seconds that a further host without an edge takes to download the image.
    pub(crate) fn time_download(&self) -> Result<f64> {
        let (node, image) = (self.node.address(), &self.image);
        let url = format!("http://{node}/v2/images/{image}/file");
        self.network
            .add_limited_host(LINK_MBITS)?
            .enter(|| curl::download(&url, self.disk.file_bytes))
    }
}
