//! Runs the edges of one site of the `scale` benchmark.
//!
//! Each edge is a process. All of them run on one simulated host, and their clients on a second one, so the first
//! host's loopback device carries only the traffic between the edges.

use std::{
    fs,
    net::SocketAddr,
    num::NonZeroU64,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result};

use crate::{
    Options,
    api::Api,
    glimpse,
    process::Process,
    rows::{
        edge::{
            WAIT_TIMEOUT,
            client::VerifyingClient,
            network::{Host, Site},
            wait_until,
        },
        fresh_data_dir,
    },
};

/// The ports of a site's first edge. The next edge has the next ports. They are below the ephemeral ports.
const FIRST_API_PORT: u16 = 10_000;
const FIRST_ADMIN_PORT: u16 = 15_000;
const FIRST_SITE_PORT: u16 = 20_000;

/// An edge closes a connection that has been idle for this many health intervals.
pub(super) const IDLE_CONNECTION_INTERVALS: u32 = 6;

/// The niceness of the edges, so that together they do not starve the upstream and the clients.
const NICENESS: i32 = 19;

/// The running edges of one site. On drop they are killed and their data is deleted.
pub(super) struct Fleet<'a> {
    pub(super) site: Site<'a>,
    edge_host: Host,
    client_host: Host,
    count: u16,
    edges: Vec<Process>,
    dir: PathBuf,
}

/// The settings that all edges of a simulation share.
pub(super) struct Settings {
    pub(super) edges_per_site: u16,
    pub(super) health_interval: Duration,
    /// The edges take these nodes in turn as their upstream, as if behind a load balancer.
    pub(super) upstreams: Vec<SocketAddr>,
    /// The section `[edge.site.tls]`.
    pub(super) tls: String,
}

impl Settings {
    /// Returns the configuration of a site's edge number `edge`. The timeouts are long, so that waiting for a CPU
    /// causes no retries.
    fn configuration(&self, edge: u16, data: &Path) -> String {
        let address = |edge: u16| format!("127.0.0.1:{}", FIRST_SITE_PORT + edge);
        let peers = Vec::from_iter((0..self.edges_per_site).map(address));
        let api = FIRST_API_PORT + edge;
        let admin = FIRST_ADMIN_PORT + edge;
        let upstream = self.upstreams[usize::from(edge) % self.upstreams.len()];
        let listen = address(edge);
        let tls = &self.tls;
        let interval = self.health_interval.as_millis();
        let idle = (self.health_interval * IDLE_CONNECTION_INTERVALS).as_millis();
        format!(
            r#"[node]
data_dir = {data:?}
[admin]
listen = "127.0.0.1:{admin}"
auth = "none"
[api]
listen = "0.0.0.0:{api}"
[api.tls]
handshake_timeout = "2m"
[log]
access = false
[limits]
max_scheduling_delay = "0s"
header_timeout = "{idle}ms"
[cache]
size = "16MiB"
memory = "0B"
audit_rate = "0B"
peer_timeout = "2m"
[edge]
upstream = "http://{upstream}"
health_interval = "{interval}ms"
health_timeout = "2m"
response_timeout = "5m"
authorization_ttl = "1h"
[edge.site]
listen = "{listen}"
peers = {peers:?}
{tls}"#
        )
    }
}

impl<'a> Fleet<'a> {
    /// Starts the edges of `site`, with their files in the directory `name`, and waits until all of them listen.
    pub(super) fn start(
        options: &Options,
        name: &str,
        site: Site<'a>,
        settings: &Settings,
    ) -> Result<Self> {
        let mut fleet = Self {
            edge_host: site.add_host()?,
            client_host: site.add_host()?,
            site,
            count: settings.edges_per_site,
            edges: Vec::new(),
            dir: fresh_data_dir(options, name)?,
        };
        fs::create_dir_all(&fleet.dir)?;
        let dir = &fleet.dir;
        let edges = &mut fleet.edges;
        fleet.edge_host.enter(|| {
            // The edges inherit these two settings, which end with this thread. Timer slack lets the kernel delay an
            // idle edge's short timers, whose wakeups would otherwise keep the machine busy.
            rustix::process::nice(NICENESS)?;
            let slack = u64::try_from((settings.health_interval / 10).as_nanos())?;
            rustix::thread::set_current_timer_slack(NonZeroU64::new(slack))?;
            for edge in 0..settings.edges_per_site {
                let data = dir.join(edge.to_string());
                let config = data.with_extension("toml");
                fs::write(&config, settings.configuration(edge, &data))?;
                let mut command = glimpse::command(options, &["serve"], &config);
                command.env("TOKIO_WORKER_THREADS", "1");
                edges.push(Process::start(command, &data.with_extension("log"))?);
            }
            for (edge, process) in (0..settings.edges_per_site).zip(edges.iter_mut()) {
                let log = dir.join(format!("{edge}.log"));
                let listening = process.wait_port(FIRST_ADMIN_PORT + edge, WAIT_TIMEOUT);
                listening.with_context(|| fs::read_to_string(log).unwrap_or_default())?;
            }
            Ok(())
        })?;
        Ok(fleet)
    }

    /// Calls `ask` with the admin endpoint of each edge.
    fn for_each_admin(&self, ask: impl Fn(Api) -> Result<()> + Send) -> Result<()> {
        let ports = FIRST_ADMIN_PORT..FIRST_ADMIN_PORT + self.count;
        self.edge_host
            .enter(move || ports.map(Api::from_port).try_for_each(ask))
    }

    /// Waits until each edge knows that all others of the site are up.
    pub(super) fn wait_for_peers(&self) -> Result<()> {
        let others = f64::from(self.count - 1);
        self.for_each_admin(|admin| {
            wait_until("an edge to find the others", || {
                Ok(admin.metric("edge_site_peers")? >= others)
            })
        })
    }

    /// Makes each edge end its recording of the boot and send it to the upstream.
    pub(super) fn share_boot_sets(&self) -> Result<()> {
        let learn = |admin: Api| admin.exchange("POST", "/boot-sets/learn", "", b"");
        self.for_each_admin(|admin| learn(admin).map(drop))
    }

    /// Connects a client to the edge number `edge`.
    pub(super) fn client(&self, edge: u16) -> Result<VerifyingClient> {
        let address = SocketAddr::from((self.edge_host.address, FIRST_API_PORT + edge));
        self.client_host
            .enter(|| VerifyingClient::connect(address, ""))
    }

    /// Returns the bytes that the edges have sent to each other, including TCP, IP and TLS overhead.
    pub(super) fn bytes_between_edges(&self) -> Result<u64> {
        let devices = self
            .edge_host
            .enter(|| Ok(fs::read_to_string("/proc/thread-self/net/dev")?))?;
        let mut lines = devices.lines();
        let counters = lines.find_map(|line| line.trim_start().strip_prefix("lo:"));
        let received = counters.and_then(|counters| counters.split_whitespace().next());
        Ok(received.context("no loopback device")?.parse()?)
    }
}

impl Drop for Fleet<'_> {
    fn drop(&mut self) {
        self.edges.iter_mut().for_each(Process::kill);
        let _ = fs::remove_dir_all(&self.dir);
    }
}
