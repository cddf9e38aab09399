//! The `scale` benchmark: up to 1,000 edges in 10 sites boot one new image from a cluster of three nodes.
//!
//! Nodes and edges are processes of the binary under test, and only the links are simulated. The benchmark runs once
//! for each of several sizes, and fails if the store sends a chunk twice or another count grows faster than the number
//! of edges. All processes share this machine, so no time has a target. bench/README.md describes the method.

mod fleet;
mod upstream;

use std::{
    thread::{scope, sleep},
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use rustix::process::{Resource, getrlimit, setrlimit};

use self::{
    fleet::{Fleet, IDLE_CONNECTION_INTERVALS, Settings},
    upstream::Upstream,
};
use super::{
    LINK_MBITS, MIB,
    client::{EdgeImage, VerifyingClient},
    join_thread,
    network::Network,
};
use crate::{
    Options,
    row::{PassCriterion, Row},
};

/// The chunks that a boot reads, in this order. Every edge stores them, so the machine's disk limits their number.
const BOOT_CHUNKS: [u64; 4] = [0, 9, 2, 13];
const READ_BYTES: usize = 64 << 10;

/// The store must send less than this. It sends each of the boot's chunks once, so one more chunk reaches the limit.
const STORE_LIMIT_MIB: f64 = (BOOT_CHUNKS.len() + 1) as f64;

const ROUND_TRIP: Duration = Duration::from_millis(20);

/// For how many health intervals the traffic of idle edges is measured.
const IDLE_INTERVALS: u32 = 6;

/// How much a count per edge may rise from one size to the next. Health checks have random intervals, and in a larger
/// site an edge owns a smaller share of the chunks.
const TOLERANCE: f64 = 1.25;

/// One result of a simulation.
struct Figure {
    what: &'static str,
    unit: &'static str,
    value: f64,
    target: Target,
}

/// What a figure must meet to pass.
enum Target {
    /// The figure is the same for any number of edges, and must be below this value.
    Below(f64),
    /// The figure may grow in proportion to the number of edges.
    Linear,
    /// The figure depends on the speed of the machine.
    None,
}

/// The traffic counters at one time.
struct Counters {
    taken_at: Instant,
    /// The bytes that the store has sent.
    store: u64,
    /// The bytes on each site's link, in both directions.
    links: Vec<u64>,
    between_edges: u64,
    /// The requests that the nodes have answered, other than health checks.
    requests: u64,
    health_checks: u64,
}

pub(super) fn run(options: &Options) -> Result<Vec<Row>> {
    let (sites, sizes, health_interval) = if options.quick {
        (2, vec![6, 18], Duration::from_secs(1))
    } else {
        (10, vec![10, 30, 100], Duration::from_secs(5))
    };
    // This process has a connection to each edge.
    let mut open_files = getrlimit(Resource::Nofile);
    open_files.current = open_files.maximum;
    setrlimit(Resource::Nofile, open_files)?;
    let mut results = Vec::new();
    for edges_per_site in sizes {
        let figures = simulate(options, sites, edges_per_site, health_interval)?;
        let edges = sites * edges_per_site;
        for figure in &figures {
            let (what, value, unit) = (figure.what, figure.value, figure.unit);
            println!("scale {edges} edges: {what}: {value:.2} {unit}");
        }
        results.push((edges, figures));
    }
    let mut rows = Vec::new();
    for ((fewer, before), (edges, after)) in results.iter().zip(&results[1..]) {
        let growth = f64::from(*edges) / f64::from(*fewer);
        for (before, after) in before.iter().zip(after) {
            let bar = match after.target {
                Target::Below(limit) => PassCriterion::Below(limit),
                Target::Linear => {
                    PassCriterion::AtMost((growth * TOLERANCE * 100.0).round() / 100.0)
                }
                Target::None => PassCriterion::Informational,
            };
            let what = format!("{edges} edges: {}, {fewer} edges", after.what);
            let ours = [after.value];
            let peer = [before.value];
            rows.push(Row::new("scale", what, after.unit, &ours, &peer, bar));
        }
    }
    Ok(rows)
}

/// Starts a new cluster and new edges, boots one machine on each edge, and then leaves the edges idle.
fn simulate(
    options: &Options,
    sites: u16,
    edges_per_site: u16,
    health_interval: Duration,
) -> Result<Vec<Figure>> {
    let network = Network::new()?;
    let upstream = Upstream::start(options, network.add_host()?)?;
    let settings = Settings {
        edges_per_site,
        health_interval,
        upstreams: upstream.addresses(),
        tls: super::site::create_tls_settings(&options.dir)?,
    };
    let mut fleets = Vec::new();
    for number in 0..sites {
        let name = format!("scale-site-{number}");
        let log = options.dir.join(format!("{name}.log"));
        let site = network.add_distant_site(LINK_MBITS, ROUND_TRIP, &log)?;
        fleets.push(Fleet::start(options, &name, site, &settings)?);
    }
    fleets.iter().try_for_each(Fleet::wait_for_peers)?;

    let image = &upstream.image;
    let before = Counters::read(&upstream, &fleets)?;
    scope(|threads| {
        let mut boots = Vec::new();
        for edge in 0..edges_per_site {
            for fleet in &fleets {
                boots.push(threads.spawn(move || boot(fleet.client(edge)?, image)));
            }
        }
        boots.into_iter().try_for_each(join_thread)
    })?;
    let booted = Counters::read(&upstream, &fleets)?;
    fleets.iter().try_for_each(Fleet::share_boot_sets)?;
    // The edges now close the connections of the boot, which is not traffic of idle edges.
    sleep(health_interval * (IDLE_CONNECTION_INTERVALS + 1));
    let settled = Counters::read(&upstream, &fleets)?;
    sleep(health_interval * IDLE_INTERVALS);
    let idle = Counters::read(&upstream, &fleets)?;

    let edges = u64::from(sites * edges_per_site);
    let idle_checks = idle.health_checks - settled.health_checks;
    ensure!(
        idle_checks * 3 >= edges * u64::from(IDLE_INTERVALS) * 2,
        "this machine is too slow for {edges} idle edges, which sent only {idle_checks} health checks"
    );
    let links = booted.link_bytes_since(&before);
    println!("scale {edges} edges: boot: bytes on each link: {links:?}");
    let boot_seconds = (booted.taken_at - before.taken_at).as_secs_f64();
    let idle_seconds = (idle.taken_at - settled.taken_at).as_secs_f64();
    let mebibytes = |bytes: u64| bytes as f64 / MIB as f64;
    let idle_rate = |count: u64| count as f64 / idle_seconds;
    let figure = |what, unit, value| Figure {
        what,
        unit,
        value,
        target: Target::Linear,
    };
    let timing = |what, unit, value| Figure {
        target: Target::None,
        ..figure(what, unit, value)
    };
    let store = mebibytes(settled.store - before.store);
    let store = Figure {
        target: Target::Below(STORE_LIMIT_MIB),
        ..figure("boot: read from the store", "MiB", store)
    };
    let busiest_link = links.into_iter().max().unwrap_or(0);
    let boot_between_edges = booted.between_edges - before.between_edges;
    let requests = (settled.requests - before.requests) as f64;
    let request_rate = booted.requests_since(&before) as f64 / boot_seconds;
    let idle_links: u64 = idle.link_bytes_since(&settled).into_iter().sum();
    let idle_link = idle_links / u64::from(sites);
    let idle_between_edges = idle.between_edges - settled.between_edges;
    let idle_requests = idle.requests_since(&settled);
    Ok(vec![
        store,
        figure("boot: busiest link", "MiB", mebibytes(busiest_link)),
        figure("boot: between edges", "MiB", mebibytes(boot_between_edges)),
        figure("boot: upstream requests", "requests", requests),
        timing("boot: upstream request rate", "1/s", request_rate),
        timing("boot: until the last has ended", "s", boot_seconds),
        figure("idle: mean link", "B/s", idle_rate(idle_link)),
        figure("idle: between edges", "B/s", idle_rate(idle_between_edges)),
        figure("idle: upstream requests", "1/s", idle_rate(idle_requests)),
    ])
}

/// Reads the start of each of the boot's chunks, and verifies every byte.
fn boot(mut client: VerifyingClient, image: &EdgeImage) -> Result<()> {
    let mut bytes = vec![0; READ_BYTES];
    for offset in BOOT_CHUNKS.map(|chunk| chunk * MIB) {
        client.read_range(image, offset, &mut bytes)?;
        image.check(offset, &bytes)?;
    }
    Ok(())
}

impl Counters {
    fn read(upstream: &Upstream, fleets: &[Fleet<'_>]) -> Result<Self> {
        let taken_at = Instant::now();
        let (health_checks, requests) = upstream.count_requests()?;
        let links = fleets.iter().map(|fleet| fleet.site.bytes_transferred());
        let between_edges = fleets.iter().map(Fleet::bytes_between_edges);
        Ok(Self {
            taken_at,
            store: upstream.store.bytes_sent()?,
            links: links.collect::<Result<_>>()?,
            between_edges: between_edges.sum::<Result<u64>>()?,
            requests,
            health_checks,
        })
    }

    fn link_bytes_since(&self, earlier: &Self) -> Vec<u64> {
        let pairs = self.links.iter().zip(&earlier.links);
        pairs.map(|(now, then)| now - then).collect()
    }

    /// Returns the requests since `earlier`, including health checks.
    fn requests_since(&self, earlier: &Self) -> u64 {
        self.requests + self.health_checks - earlier.requests - earlier.health_checks
    }
}
