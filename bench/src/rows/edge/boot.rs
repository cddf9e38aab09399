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
    LINK, MIB, by_turns,
    client::{Client, Image},
    each, joined,
    network::{Host, Network},
    nodes::{Node, OPEN},
    trace::{FULL_SIZE, Trace},
    until,
};
use crate::{
    Options,
    row::{Bar, Row, median},
    web::{SLICE, Server, install_nginx, install_varnish},
};

/// An nginx slice size equal to Glimpse's chunk size.
const SMALL_SLICE: &str = "1m";

struct Stage<'a> {
    options: &'a Options,
    network: Network,
    upstream: Node,
    trace: Trace,
}

/// The cache through which a client boots over the slow link.
#[derive(Clone, Copy)]
enum Cache {
    Edge(&'static str),
    Nginx(&'static str),
    Varnish,
}

/// The local source from which a client boots when no link is involved.
enum Disk {
    Edge,
    Nginx,
    File(File),
}

struct Boot {
    seconds: f64,
    /// Bytes transferred over the link.
    bytes: u64,
}

pub(super) fn run(options: &Options) -> Result<Vec<Row>> {
    let size = FULL_SIZE / if options.quick { 16 } else { 1 };
    // Install these now, because packages cannot be downloaded inside the network namespaces.
    install_nginx()?;
    install_varnish()?;
    let network = Network::new()?;
    let stage = Stage {
        options,
        upstream: Node::upstream(options, network.host()?, OPEN)?,
        network,
        trace: Trace::of(size),
    };
    // Use two images, because the upstream shares a known boot set with every edge.
    let (unknown, known) = (stage.upstream.image(size)?, stage.upstream.image(size)?);
    stage.teach(&known)?;
    let sides = [
        ("edge", Cache::Edge("cold"), &unknown),
        ("edge with a set", Cache::Edge("set"), &known),
        ("nginx", Cache::Nginx(SLICE), &unknown),
        ("nginx, small slices", Cache::Nginx(SMALL_SLICE), &unknown),
    ];
    let mut boots = [const { Vec::new() }; 4];
    let (download, varnish) = scope(|threads| {
        let host = stage.network.site(LINK)?.host(None)?;
        let client = host.enter(|| Client::at(stage.upstream.address(), ""))?;
        let download = threads.spawn(|| client.download(&unknown));
        let varnish = threads.spawn(|| stage.cold(Cache::Varnish, &unknown));
        for _ in 0..options.rounds {
            let stage = &stage;
            let round = sides.map(|(_, by, image)| threads.spawn(move || stage.cold(by, image)));
            for (boot, all) in round.into_iter().zip(&mut boots) {
                all.push(joined(boot)?);
            }
        }
        anyhow::Ok((joined(download)?, joined(varnish)?))
    })?;
    let has_set = stage.boots_shared(&unknown)? > 0;
    ensure!(!has_set, "the cold boots have got a set");
    for ((name, ..), all) in sides.iter().zip(&boots) {
        let bytes = median(&each(all, |boot| (boot.bytes / MIB) as f64)).unwrap_or_default();
        let (chunks, seconds) = (stage.trace.chunks(), each(all, |boot| boot.seconds));
        println!("{name}: {bytes} MiB over the link for {chunks} chunks; {seconds:.2?} s");
    }
    let [cold, set, nginx, small] = boots.map(|all| each(&all, |boot| boot.seconds));
    let [held, served, cached, direct] = stage.held(&known)?;
    let first = [download + median(&cached).unwrap_or_default()];
    let (large_slices, small_slices) = (slices(SLICE), slices(SMALL_SLICE));
    let rows: [(_, _, &[f64], &[f64], _); _] = [
        (
            "cold-boot",
            "download first",
            &cold,
            &first,
            Bar::AtMost(0.2),
        ),
        ("cold-boot", &large_slices, &cold, &nginx, Bar::AtMost(0.9)),
        ("cold-boot", &small_slices, &cold, &small, Bar::Shown),
        (
            "cold-boot",
            "Varnish",
            &cold,
            &[varnish.seconds],
            Bar::Shown,
        ),
        (
            "set-boot",
            "set not held, download first",
            &set,
            &first,
            Bar::AtMost(0.1),
        ),
        (
            "set-boot",
            "set held, a file in the page cache",
            &held,
            &cached,
            Bar::AtMost(1.3),
        ),
        (
            "set-boot",
            "set held, a file read past it",
            &held,
            &direct,
            Bar::AtMost(1.3),
        ),
        (
            "set-boot",
            "set held, that file from nginx",
            &held,
            &served,
            Bar::Shown,
        ),
    ];
    let rows = rows.into_iter().filter(|row| options.wants(row.0));
    let row = |(id, peer, ours, theirs, bar)| {
        let what = format!("boot of {} MiB, {LINK} Mbit/s, {peer}", size / MIB);
        Row::new(id, what, "s", ours, theirs, bar)
    };
    Ok(rows.map(row).collect())
}

fn slices(size: &str) -> String {
    format!("nginx, slices of {size}")
}

impl Stage<'_> {
    fn edge(&self, name: &str, host: Host) -> Result<Node> {
        Node::edge(self.options, name, host, self.upstream.address(), "")
    }

    fn boot(&self, mut client: Client, image: &Image) -> Result<f64> {
        let read = |offset, into: &mut [u8]| client.range(image, offset, into).map(drop);
        self.trace.replay(image, read)
    }

    /// Measures the first boot through an empty cache at a new site.
    fn cold(&self, cache: Cache, image: &Image) -> Result<Boot> {
        let site = self.network.site(LINK)?;
        let (host, dir, upstream) = (site.host(None)?, &self.options.dir, self.upstream.address());
        let by_peer = |peer: Server| self.boot(Client::of(peer.api)?, image);
        let seconds = host.enter(|| match cache {
            Cache::Edge(name) => self.boot(self.edge(name, host.clone())?.client()?, image),
            Cache::Nginx(slice) => by_peer(Server::nginx_slices(dir, upstream, slice)?),
            Cache::Varnish => by_peer(Server::varnish(dir, upstream)?),
        })?;
        let bytes = site.received()?;
        Ok(Boot { seconds, bytes })
    }

    /// Boots once through an edge in the core network, and waits until that edge has shared the boot set with the
    /// upstream.
    fn teach(&self, image: &Image) -> Result<()> {
        let edge = self.edge("teacher", self.network.host()?)?;
        self.boot(edge.client()?, image)?;
        edge.admin("POST", "/boot-sets/learn")?;
        until("the set to be shared", || Ok(self.boots_shared(image)? > 0))
    }

    fn boots_shared(&self, image: &Image) -> Result<usize> {
        let path = format!("/v2/images/{}/glimpse/v1/bootset", image.id);
        let set = self.upstream.host.enter(|| self.upstream.api.get(&path))?;
        Ok(set["boots"].as_array().map_or(0, Vec::len))
    }

    /// Measures boots from four local sources: an edge that has prefetched the boot set, a file served by nginx, the
    /// same file in the page cache, and the same file read with direct I/O, as hypervisors do with `cache=none`.
    fn held(&self, image: &Image) -> Result<[Vec<f64>; 4]> {
        let edge = self.edge("held", self.network.host()?)?;
        let fetch = format!("/v2/images/{}/glimpse/v1/prefetch?only=bootset", image.id);
        edge.host
            .enter(|| edge.api.exchange("POST", &fetch, "", b""))?;
        let root = self.options.dir.join("edge-boot");
        let path = root.join(image.path().trim_start_matches('/'));
        fs::create_dir_all(path.parent().unwrap_or(&root))?;
        image.save(&path)?;
        let nginx = edge
            .host
            .enter(|| Server::nginx(&self.options.dir, &root))?;
        let mut direct = File::options();
        direct.read(true).custom_flags(OFlags::DIRECT.bits() as i32);
        let sides = [
            Disk::Edge,
            Disk::Nginx,
            Disk::File(File::open(&path)?),
            Disk::File(direct.open(&path)?),
        ];
        let (mut ours, mut theirs) = (edge.client()?, edge.host.enter(|| Client::of(nginx.api))?);
        let times = by_turns(self.options, &sides, |disk| {
            self.trace.replay(image, |offset, into| match disk {
                Disk::File(file) => Ok(file.read_exact_at(into, offset)?),
                Disk::Nginx => theirs.range(image, offset, into).map(drop),
                Disk::Edge => {
                    let head = ours.range(image, offset, into)?;
                    ensure!(head.contains("edge; hit"), "the set is not held: {head}");
                    Ok(())
                }
            })
        });
        fs::remove_dir_all(root)?;
        times
    }
}
