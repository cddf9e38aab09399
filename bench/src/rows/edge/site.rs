//! The `site-storm`, `site-cut` and `site-kill` benchmarks: ten edges at one site, each on its own host, download an
//! uncached image at the same time.
//!
//! One plain download runs alongside them over a separate link. Its traffic, counted in the same way, is the baseline
//! for transferring the image exactly once. No timing has a target here, so these benchmarks also run as a stage of the
//! test suite.

use std::{fs, io, path::Path, sync::Barrier, thread::scope};

use anyhow::{Result, ensure};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};

use super::{
    LINK_MBITS, MIB,
    client::{EdgeImage, VerifyingClient},
    join_thread,
    network::{Host, Network, Site},
    nodes::{ALL_ADMINS, Node},
    per_round, wait_until,
};
use crate::{
    Options,
    row::{PassCriterion, Row},
};

const EDGES: usize = 10;
const SITE_PORT: u16 = 9393;
const SITE_NAME: &str = "edge.site";

/// The adverse condition that is applied to the site.
#[derive(Clone, Copy, PartialEq)]
enum SiteFault {
    None,
    /// The link goes down halfway through the image, and stays down until every edge has noticed.
    Cut,
    /// One edge is killed halfway through the image.
    Kill,
}

struct Transfer {
    /// Bytes transferred over the link.
    bytes: u64,
    /// Time until the last client had received its last byte.
    seconds: f64,
}

pub(super) fn measure_healthy_site(options: &Options) -> Result<Vec<Row>> {
    run(options, "site-storm", "all well", SiteFault::None)
}

pub(super) fn measure_link_outage(options: &Options) -> Result<Vec<Row>> {
    run(options, "site-cut", "link cut", SiteFault::Cut)
}

pub(super) fn measure_edge_kill(options: &Options) -> Result<Vec<Row>> {
    run(options, "site-kill", "one killed", SiteFault::Kill)
}

fn run(options: &Options, id: &'static str, how: &str, trouble: SiteFault) -> Result<Vec<Row>> {
    let size = match (options.quick, trouble) {
        // The image must still be in transit when the last download has started, even on a busy machine.
        (true, SiteFault::Cut) => 96 * MIB,
        (true, _) => 32 * MIB,
        (false, SiteFault::None) => 1024 * MIB,
        (false, _) => 256 * MIB,
    };
    // The allowed link traffic, as a multiple of the image size. A fault adds a fixed amount for data that is resent.
    let bar = match trouble {
        SiteFault::None => 1.02,
        SiteFault::Cut | SiteFault::Kill => 1.0 + (32 * MIB) as f64 / size as f64,
    };
    let network = Network::new()?;
    let upstream = Node::start_upstream(options, network.add_host()?, ALL_ADMINS)?;
    let image = upstream.upload_image(size)?;
    let mut ours = Vec::new();
    let mut plain = Vec::new();
    for _ in 0..options.rounds {
        let (site, beside) = (network.add_site(LINK_MBITS)?, network.add_site(LINK_MBITS)?);
        let edges = start_edges(options, &site, &upstream, trouble)?;
        let host = beside.add_host()?;
        scope(|threads| {
            let client = host.enter(|| VerifyingClient::connect(upstream.address(), ""))?;
            let download = threads.spawn(|| client.download(&image));
            ours.push(download_on_all(&site, edges, &image, trouble)?);
            let seconds = join_thread(download)?;
            let bytes = beside.bytes_received()?;
            plain.push(Transfer { bytes, seconds });
            anyhow::Ok(())
        })?;
    }
    let row = |what: &str, unit, figure: fn(&Transfer) -> f64, bar| {
        let what = format!(
            "{EDGES} edges, {} MiB, {how}: {what}, one download",
            size / MIB
        );
        Row::new(
            id,
            what,
            unit,
            &per_round(&ours, figure),
            &per_round(&plain, figure),
            bar,
        )
    };
    let mebibytes = |transfer: &Transfer| transfer.bytes as f64 / MIB as f64;
    Ok(vec![
        row("link", "MiB", mebibytes, PassCriterion::AtMost(bar)),
        row(
            "last byte",
            "s",
            |transfer| transfer.seconds,
            PassCriterion::Informational,
        ),
    ])
}

/// Downloads the image through every edge concurrently, while injecting the given fault.
fn download_on_all(
    site: &Site,
    mut edges: Vec<Node>,
    image: &EdgeImage,
    trouble: SiteFault,
) -> Result<Transfer> {
    let clients = edges.iter().map(Node::client);
    let clients = clients.collect::<Result<Vec<_>>>()?;
    // Keep each host's network namespace alive even if its edge is killed.
    let _hosts = Vec::from_iter(edges.iter().map(|edge| edge.host.clone()));
    let before = site.bytes_received()?;
    // Only running downloads survive an outage: an offline edge answers a new one with 503. A request can take seconds
    // on a saturated link, so before a cut, all clients and this thread wait until every download has started.
    let is_cut = trouble == SiteFault::Cut;
    let started = Barrier::new(if is_cut { clients.len() + 1 } else { 1 });
    scope(|threads| {
        let download =
            |client: VerifyingClient| threads.spawn(|| client.download_together(image, &started));
        let mut downloads = Vec::from_iter(clients.into_iter().map(download));
        started.wait();
        if matches!(trouble, SiteFault::Cut | SiteFault::Kill) {
            wait_until("half of the image", || {
                let is_over = downloads.iter().all(|download| download.is_finished());
                Ok(is_over || site.bytes_received()? - before >= image.size / 2)
            })?;
        }
        if is_cut {
            site.cut_link()?;
            ensure!(
                site.bytes_received()? - before < image.size,
                "the cut came too late"
            );
            for edge in &edges {
                wait_until("an edge to notice the cut", || edge.is_offline())?;
            }
            site.restore_link()?;
        }
        if trouble == SiteFault::Kill {
            edges.pop();
            let ended = downloads.pop().map(join_thread).transpose();
            ensure!(
                ended.as_ref().is_err_and(|error| error.is::<io::Error>()),
                "the download from a killed edge did not just break: {ended:?}"
            );
        }
        let all = downloads.into_iter().map(join_thread);
        let seconds = all.collect::<Result<Vec<_>>>()?;
        Ok(Transfer {
            bytes: site.bytes_received()? - before,
            seconds: seconds.into_iter().fold(0.0, f64::max),
        })
    })
}

/// Starts the edges of a site and waits until each has found all the others.
fn start_edges(
    options: &Options,
    site: &Site,
    upstream: &Node,
    trouble: SiteFault,
) -> Result<Vec<Node>> {
    let hosts = (0..EDGES).map(|_| site.add_host());
    let hosts = hosts.collect::<Result<Vec<_>>>()?;
    let listen = |host: &Host| format!("{}:{SITE_PORT}", host.address);
    let peers = Vec::from_iter(hosts.iter().map(listen));
    let tls = create_tls_settings(&options.dir)?;
    let health = if options.quick && trouble == SiteFault::Cut {
        "health_interval = \"500ms\"\nhealth_timeout = \"2s\"\n"
    } else {
        ""
    };
    let start = |(number, host): (usize, Host)| {
        // Keep the memory cache small, because all ten edges share one machine.
        let settings = format!(
            "{health}[edge.site]\nlisten = {:?}\npeers = {peers:?}\n{tls}[cache]\nmemory = \"128MiB\"\n",
            listen(&host)
        );
        let name = format!("site-{number}");
        Node::start_edge(options, &name, host, upstream.address(), &settings)
    };
    let edges = hosts.into_iter().enumerate().map(start);
    let edges = edges.collect::<Result<Vec<_>>>()?;
    for edge in &edges {
        wait_until("an edge to find the others", || {
            let status = edge.admin_request("GET", "/status")?;
            let peers = status["edge"]["site"]["peers"].as_array();
            let is_up = |peer: &serde_json::Value| peer["up"] == true;
            Ok(peers.is_some_and(|all| all.len() >= EDGES - 1 && all.iter().all(is_up)))
        })?;
    }
    Ok(edges)
}

/// Creates a CA and one certificate for all edges, and returns the settings that refer to them.
pub(super) fn create_tls_settings(dir: &Path) -> Result<String> {
    let mut authority = CertificateParams::new(Vec::new())?;
    let signer = KeyPair::generate()?;
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca = authority.self_signed(&signer)?;
    let key = KeyPair::generate()?;
    let cert = CertificateParams::new([SITE_NAME.to_owned()])?;
    let cert = cert.signed_by(&key, &Issuer::new(authority, signer))?;
    let mut settings = "[edge.site.tls]\n".to_owned();
    for (kind, text) in [
        ("cert", cert.pem()),
        ("key", key.serialize_pem()),
        ("ca", ca.pem()),
    ] {
        let file = dir.join(format!("edge-site-{kind}.pem"));
        fs::write(&file, text)?;
        settings += &format!("{kind} = {file:?}\n");
    }
    Ok(settings)
}
