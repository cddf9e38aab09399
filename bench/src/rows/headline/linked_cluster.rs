//! A cluster in which each node has its own network namespace and its own limited link, as on separate machines.

use std::{
    fs, io,
    net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream},
    path::Path,
    thread,
};

use anyhow::{Context as _, Result};

use crate::{
    Options,
    glimpse::{self, Glimpse},
    process,
    rows::{
        edge::network::{Host, Network},
        fresh_data_dir,
        stores::{ServerStore, wait_until},
    },
};

/// The rate of each node's link, in both directions. It is low, so that the shared cores are not the limit.
pub(super) const LINK_MBITS: u32 = 100;

pub(super) struct LinkedCluster {
    nodes: Vec<(Glimpse, Host)>,
    /// The host of the clients and of S3. Its link has no limit.
    pub(super) clients: Host,
    _network: Network,
}

impl LinkedCluster {
    /// Starts `count` nodes that keep images in `s3`, or else on their own disks.
    pub(super) fn start(build: &Options, count: usize, s3: Option<&ServerStore>) -> Result<Self> {
        let network = Network::new()?;
        let clients = network.add_host()?;
        let mut stores = String::new();
        if let Some(s3) = s3 {
            s3.empty()?;
            let server = s3.s3_address()?;
            let forwarded = forward_from(&clients, server)?;
            stores = s3
                .settings()?
                .0
                .replace(&server.to_string(), &forwarded.to_string());
        }

        let dir = fresh_data_dir(build, "linked")?;
        fs::create_dir(&dir)?;
        let mut nodes: Vec<(Glimpse, Host)> = Vec::new();
        for number in 0..count {
            let host = network.add_limited_host(LINK_MBITS)?;
            let data = dir.join(format!("node-{number}"));
            let settings = format!(
                "[auth]\nallow_insecure = true\n[cache]\nsize = \"2GiB\"\n[cluster]\nlisten = \"{}:9393\"\n{stores}",
                host.address
            );
            let config = glimpse::write_config(&data, process::free_ports()?, &settings)?;
            if let Some((_, first)) = nodes.first() {
                let output = run_on(
                    first,
                    build,
                    &["cluster", "token"],
                    &dir.join("node-0.toml"),
                )?;
                let token = output.split_whitespace().max_by_key(|word| word.len());
                let join = ["cluster", "join", "--token", token.context("no token")?];
                run_on(&host, build, &join, &config)?;
            } else {
                run_on(&host, build, &["cluster", "init"], &config)?;
            }

            let node = host.enter(|| {
                let node =
                    Glimpse::start_on_address(build, &data, Ipv4Addr::UNSPECIFIED, &settings)?;
                wait_until("the node serves", || Ok(node.api.get("/v2/images").is_ok()))?;
                Ok(node)
            })?;
            nodes.push((node, host));
        }
        Ok(Self {
            nodes,
            clients,
            _network: network,
        })
    }

    /// Returns the base URL for a client. Clients take the nodes in turn, as through a load balancer.
    pub(super) fn endpoint(&self, client: usize) -> String {
        let (node, host) = &self.nodes[client % self.nodes.len()];
        format!("http://{}:{}", host.address, node.api.port)
    }
}

fn run_on(host: &Host, build: &Options, words: &[&str], config: &Path) -> Result<String> {
    host.enter(|| process::output(&mut glimpse::command(build, words, config)))
}

/// Returns an address of `host` that leads to `server` on the real machine, until this process exits.
fn forward_from(host: &Host, server: SocketAddr) -> Result<SocketAddr> {
    let listener = host.enter(|| Ok(TcpListener::bind((host.address, 0))?))?;
    let address = listener.local_addr()?;
    thread::spawn(move || -> io::Result<()> {
        loop {
            let (near, _) = listener.accept()?;
            let far = TcpStream::connect(server)?;
            for (mut from, mut to) in [(near.try_clone()?, far.try_clone()?), (far, near)] {
                to.set_nodelay(true)?;
                thread::spawn(move || {
                    // The node reports a broken connection.
                    drop(io::copy(&mut from, &mut to));
                    drop(to.shutdown(Shutdown::Write));
                });
            }
        }
    });
    Ok(address)
}
