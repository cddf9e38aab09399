//! The `cold-boot` and `set-boot` benchmarks replay the reads of a boot (see `trace`) over a slow link.
//!
//! Each side has its own link to the same upstream and the CPUs are nearly idle, so all sides run concurrently. The two
//! that fetch the whole image, a plain download and Varnish, run only once, in parallel with all rounds of the others.

use std::{
    fs::{self, File},
    os::unix::fs::{FileExt, OpenOptionsExt},
    thread::scope,
};

use anyhow::{Result, ensure};
use rustix::fs::OFlags;

use super::{
    LINK_MBITS, MIB,
    client::{EdgeImage, VerifyingClient},
    join_thread, measure_interleaved,
    network::{Host, Network},
    nodes::{ALL_ADMINS, Node},
    per_round,
    trace::{BootTrace, FULL_SIZE},
};
use crate::{
    Options,
    row::{PassCriterion, Row, median},
    web::{HttpServer, SLICE, install_nginx, install_varnish},
};

/// An nginx slice size equal to Glimpse's chunk size.
const SMALL_SLICE: &str = "1m";

struct BootFixture<'a> {
    options: &'a Options,
    network: Network,
    upstream: Node,
    trace: BootTrace,
}

/// The cache through which a client boots over the slow link.
#[derive(Clone, Copy)]
enum BootCache {
    Edge(&'static str),
    Nginx(&'static str),
    Varnish,
}

/// The local source from which a client boots when no link is involved.
enum LocalSource {
    Edge,
    Nginx,
    File(File),
}

struct BootResult {
    seconds: f64,
    /// Bytes transferred over the link.
    bytes: u64,
}

pub(super) fn run(options: &Options) -> Result<Vec<Row>> {
    let size = FULL_SIZE / if options.quick { 16 } else { 1 };
    // Install nginx and Varnish now, because packages cannot be downloaded inside the network namespaces.
    install_nginx()?;
    install_varnish()?;
    let network = Network::new()?;
    let stage = BootFixture {
        options,
        upstream: Node::start_upstream(options, network.add_host()?, ALL_ADMINS)?,
        network,
        trace: BootTrace::from_size(size),
    };
    // Use two images, because once the upstream knows an image's boot set (the chunks read at boot), every edge gets
    // it.
    let (unknown, known) = (
        stage.upstream.upload_image(size)?,
        stage.upstream.upload_image(size)?,
    );
    stage.record_boot_set(&known)?;
    let sides = [
        ("edge", BootCache::Edge("cold"), &unknown),
        ("edge with a set", BootCache::Edge("set"), &known),
        ("nginx", BootCache::Nginx(SLICE), &unknown),
        (
            "nginx, small slices",
            BootCache::Nginx(SMALL_SLICE),
            &unknown,
        ),
    ];
    let mut boots = [const { Vec::new() }; 4];
    let (download, varnish) = scope(|threads| {
        let host = stage.network.add_site(LINK_MBITS)?.add_host(None)?;
        let client = host.enter(|| VerifyingClient::connect(stage.upstream.address(), ""))?;
        let download = threads.spawn(|| client.download(&unknown));
        let varnish = threads.spawn(|| stage.measure_cold_boot(BootCache::Varnish, &unknown));
        for _ in 0..options.rounds {
            let stage = &stage;
            let round = sides
                .map(|(_, by, image)| threads.spawn(move || stage.measure_cold_boot(by, image)));
            for (boot, all) in round.into_iter().zip(&mut boots) {
                all.push(join_thread(boot)?);
            }
        }
        anyhow::Ok((join_thread(download)?, join_thread(varnish)?))
    })?;
    let has_set = stage.upstream.has_boot_set(&unknown.id)?;
    ensure!(!has_set, "the cold boots have got a set");
    for ((name, ..), all) in sides.iter().zip(&boots) {
        let bytes = median(&per_round(all, |boot| (boot.bytes / MIB) as f64)).unwrap_or_default();
        let chunks = stage.trace.chunks();
        let seconds = per_round(all, |boot| boot.seconds);
        println!("{name}: {bytes} MiB over the link for {chunks} chunks; {seconds:.2?} s");
    }
    let [cold, set, nginx, small] = boots.map(|all| per_round(&all, |boot| boot.seconds));
    let [held, served, cached, direct] = stage.measure_local_boots(&known)?;
    let first = [download + median(&cached).unwrap_or_default()];
    let (large_slices, small_slices) = (nginx_slices_label(SLICE), nginx_slices_label(SMALL_SLICE));
    let rows: [(_, _, &[f64], &[f64], _); _] = [
        (
            "cold-boot",
            "download first",
            &cold,
            &first,
            PassCriterion::AtMost(0.2),
        ),
        (
            "cold-boot",
            &large_slices,
            &cold,
            &nginx,
            PassCriterion::AtMost(0.9),
        ),
        (
            "cold-boot",
            &small_slices,
            &cold,
            &small,
            PassCriterion::Informational,
        ),
        (
            "cold-boot",
            "Varnish",
            &cold,
            &[varnish.seconds],
            PassCriterion::Informational,
        ),
        (
            "set-boot",
            "set not held, download first",
            &set,
            &first,
            PassCriterion::AtMost(0.1),
        ),
        (
            "set-boot",
            "set held, a file in the page cache",
            &held,
            &cached,
            PassCriterion::AtMost(1.3),
        ),
        (
            "set-boot",
            "set held, a file read past it",
            &held,
            &direct,
            PassCriterion::AtMost(1.3),
        ),
        (
            "set-boot",
            "set held, that file from nginx",
            &held,
            &served,
            PassCriterion::Informational,
        ),
    ];
    let rows = rows
        .into_iter()
        .filter(|row| options.is_row_selected(row.0));
    let row = |(id, peer, ours, theirs, bar)| {
        let what = format!("boot of {} MiB, {LINK_MBITS} Mbit/s, {peer}", size / MIB);
        Row::new(id, what, "s", ours, theirs, bar)
    };
    Ok(rows.map(row).collect())
}

fn nginx_slices_label(size: &str) -> String {
    format!("nginx, slices of {size}")
}

impl BootFixture<'_> {
    fn start_edge(&self, name: &str, host: Host) -> Result<Node> {
        Node::start_edge(self.options, name, host, self.upstream.address(), "")
    }

    fn boot(&self, mut client: VerifyingClient, image: &EdgeImage) -> Result<f64> {
        let read = |offset, into: &mut [u8]| client.read_range(image, offset, into).map(drop);
        self.trace.replay(image, read)
    }

    /// Measures the first boot through an empty cache at a new site.
    fn measure_cold_boot(&self, cache: BootCache, image: &EdgeImage) -> Result<BootResult> {
        let site = self.network.add_site(LINK_MBITS)?;
        let host = site.add_host(None)?;
        let dir = &self.options.dir;
        let upstream = self.upstream.address();
        let by_peer = |peer: HttpServer| self.boot(VerifyingClient::from_api(peer.api)?, image);
        let seconds = host.enter(|| match cache {
            BootCache::Edge(name) => {
                // The edge must not report this boot, or the next cold one would get a set.
                let settings = "boot_sets.window = \"0s\"\n";
                let edge = Node::start_edge(self.options, name, host.clone(), upstream, settings)?;
                self.boot(edge.client()?, image)
            }
            BootCache::Nginx(slice) => by_peer(HttpServer::nginx_slices(dir, upstream, slice)?),
            BootCache::Varnish => by_peer(HttpServer::varnish(dir, upstream)?),
        })?;
        let bytes = site.bytes_received()?;
        Ok(BootResult { seconds, bytes })
    }

    /// Boots once through an edge in the core network, and waits until that edge has shared the boot set with the
    /// upstream.
    fn record_boot_set(&self, image: &EdgeImage) -> Result<()> {
        let edge = self.start_edge("teacher", self.network.add_host()?)?;
        self.boot(edge.client()?, image)?;
        edge.share_boot_set(&self.upstream, &image.id)
    }

    /// Measures boots from four local sources: an edge that has prefetched the boot set, a file served by nginx, the
    /// same file in the page cache, and the same file read with direct I/O, as hypervisors do with `cache=none`.
    fn measure_local_boots(&self, image: &EdgeImage) -> Result<[Vec<f64>; 4]> {
        let edge = self.start_edge("held", self.network.add_host()?)?;
        let fetch = format!("/v2/images/{}/glimpse/v1/prefetch?only=bootset", image.id);
        edge.host
            .enter(|| edge.api.exchange("POST", &fetch, "", b""))?;
        let root = self.options.dir.join("edge-boot");
        let path = root.join(image.path().trim_start_matches('/'));
        fs::create_dir_all(path.parent().unwrap_or(&root))?;
        image.save(&path)?;
        let nginx = edge
            .host
            .enter(|| HttpServer::nginx(&self.options.dir, &root))?;
        let mut direct = File::options();
        direct.read(true).custom_flags(OFlags::DIRECT.bits() as i32);
        let sides = [
            LocalSource::Edge,
            LocalSource::Nginx,
            LocalSource::File(File::open(&path)?),
            LocalSource::File(direct.open(&path)?),
        ];
        let mut ours = edge.client()?;
        let mut theirs = edge.host.enter(|| VerifyingClient::from_api(nginx.api))?;
        let times = measure_interleaved(self.options, &sides, |disk| {
            self.trace.replay(image, |offset, into| match disk {
                LocalSource::File(file) => Ok(file.read_exact_at(into, offset)?),
                LocalSource::Nginx => theirs.read_range(image, offset, into).map(drop),
                LocalSource::Edge => {
                    let head = ours.read_range(image, offset, into)?;
                    ensure!(head.contains("edge; hit"), "the set is not held: {head}");
                    Ok(())
                }
            })
        });
        fs::remove_dir_all(root)?;
        times
    }
}
