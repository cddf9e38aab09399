//! `cluster-storm`, `dedup`, `sparse`: what several nodes read, keep and send each other.

use std::{
    fs::{self, File},
    io::Write as _,
    os::unix::fs::FileExt as _,
    time::Duration,
};

use anyhow::Result;

use super::{located, settings};
use crate::{
    Options, load,
    row::{Bar, Row},
    rows::nodes::Nodes,
    web::Server,
};

const CLIENTS: usize = 30;
const DEADLINE: Duration = Duration::from_secs(300);
const MIB: u64 = 1 << 20;

pub(super) fn run(options: &Options, origin: &Server, rows: &mut Vec<Row>) -> Result<()> {
    if options.wants("cluster-storm") {
        storm(options, origin, rows)?;
    }
    if options.wants("dedup") || options.wants("sparse") {
        let nodes = start(options, 3, "")?;
        if options.wants("dedup") {
            dedup(options, origin, &nodes, rows)?;
        }
        if options.wants("sparse") {
            sparse(options, origin, &nodes, rows)?;
        }
    }
    Ok(())
}

/// `more`: settings of the remote store, and what follows it.
fn start(options: &Options, count: usize, more: &str) -> Result<Nodes> {
    let images = options.dir.join("cluster").join("images");
    let settings = settings(&images) + more;
    Nodes::start(options, count, None, &settings)
}

/// Clients of all nodes want what nobody has read yet, from an origin that is slower than they are.
fn storm(options: &Options, origin: &Server, rows: &mut Vec<Row>) -> Result<()> {
    let mut alone = Vec::new();
    for count in [1, 3, 5] {
        // They share one disk here, as nodes do not: what they read stays in memory.
        let nodes = start(
            options,
            count,
            "cache = \"none\"\n[cache]\nmemory = \"1200MiB\"\n",
        )?;
        let (mut last, mut read) = (Vec::new(), Vec::new());
        for _ in 0..options.rounds {
            let id = located(nodes.all[0].api, origin, "slow/object")?;
            let before = origin.sent()?;
            let path = format!("/v2/images/{id}/file");
            let got = load::fan_in(&nodes.servers(), CLIENTS, &path, DEADLINE)?;
            // The origin notes an answer once it is through.
            std::thread::sleep(Duration::from_millis(300));
            read.push((origin.sent()? - before) as f64 / options.object_bytes() as f64);
            last.push(got.last);
            println!(
                "cluster-storm {count} nodes: first byte {:>6.1} ms, last {:>6.2} s, {:>6.2} CPU s",
                got.first, got.last, got.server_cpu
            );
            for node in &nodes.all {
                node.api.exchange("DELETE", "/v2/cache", "", b"")?;
            }
        }
        if count == 1 {
            alone = last;
            continue;
        }
        let id = "cluster-storm";
        let what =
            format!("{count} nodes, {CLIENTS} clients, cold: what the origin sent, in objects");
        rows.push(Row::new(id, what, "x", &read, &[1.0], Bar::AtMost(1.01)));
        let what = format!("{count} nodes: last byte of the last, one node");
        rows.push(Row::new(id, what, "s", &last, &alone, Bar::AtMost(1.5)));
    }
    Ok(())
}

/// Bytes that one node keeps, and that all of them have sent each other.
fn held(nodes: &Nodes) -> Result<[f64; 2]> {
    let mut sent = 0.0;
    for node in &nodes.all {
        sent += node.admin.metric("cache_to_nodes_bytes_total")?;
    }
    let slots = nodes.all[0].admin.metric("cache_used_slots")?;
    Ok([slots * MIB as f64, sent])
}

/// What it costs to have the first node read these, whose chunks are known and nowhere.
fn read(nodes: &Nodes, ids: &[String]) -> Result<[f64; 2]> {
    let before = held(nodes)?;
    let first = &nodes.servers()[..1];
    for id in ids {
        load::fan_in(first, 1, &format!("/v2/images/{id}/file"), DEADLINE)?;
    }
    // What memory has comes to the disk behind it.
    std::thread::sleep(Duration::from_secs(3));
    let after = held(nodes)?;
    Ok([after[0] - before[0], after[1] - before[1]])
}

/// Has each image read once, so that its chunks are known, and forgotten by all.
fn learn(nodes: &Nodes, origin: &Server, paths: &[String]) -> Result<Vec<String>> {
    let mut ids = Vec::new();
    for path in paths {
        let id = located(nodes.all[0].api, origin, path)?;
        let file = format!("/v2/images/{id}/file");
        load::fan_in(&nodes.servers(), nodes.all.len(), &file, DEADLINE)?;
        ids.push(id);
    }
    std::thread::sleep(Duration::from_secs(3));
    for node in &nodes.all {
        node.api.exchange("DELETE", "/v2/cache", "", b"")?;
    }
    Ok(ids)
}

/// Ten versions of an image: in each, one chunk of twenty is another than in the one before.
fn dedup(options: &Options, origin: &Server, nodes: &Nodes, rows: &mut Vec<Row>) -> Result<()> {
    const VERSIONS: u64 = 10;
    const CHUNKS: u64 = 200;
    let www = options.dir.join("www");
    let mut random = File::open("/dev/urandom")?;
    let mut data = vec![0; usize::try_from(CHUNKS * MIB)?];
    std::io::Read::read_exact(&mut random, &mut data)?;
    let mut paths = Vec::new();
    for version in 0..VERSIONS {
        let step = usize::try_from(20 * MIB)?;
        for at in (usize::try_from(version * MIB)?..data.len()).step_by(step) {
            data[at..at + 8].copy_from_slice(&(version + 1).to_le_bytes());
        }
        let name = format!("version-{version}");
        File::create(www.join(&name))?.write_all(&data)?;
        paths.push(name);
    }
    let ids = learn(nodes, origin, &paths)?;
    let one = read(nodes, &ids[..1])?;
    let more = read(nodes, &ids[1..])?;
    for (what, at) in [("bytes in the pool", 0), ("bytes between three nodes", 1)] {
        let what = format!("{VERSIONS} versions, 5 % of chunks changed each: {what}, one");
        let (all, one) = ((one[at] + more[at]) / 1e6, one[at] / 1e6);
        rows.push(Row::new(
            "dedup",
            what,
            "MB",
            &[all],
            &[one],
            Bar::AtMost(1.6),
        ));
    }
    paths
        .iter()
        .try_for_each(|name| fs::remove_file(www.join(name)))?;
    Ok(())
}

/// An image that is zeros but for an eighth, in pieces all over it.
fn sparse(options: &Options, origin: &Server, nodes: &Nodes, rows: &mut Vec<Row>) -> Result<()> {
    let data = options.object_bytes();
    let path = options.dir.join("www").join("sparse");
    let file = File::create(&path)?;
    file.set_len(8 * data)?;
    let (mut random, mut piece) = (
        File::open("/dev/urandom")?,
        vec![0; usize::try_from(16 * MIB)?],
    );
    for at in (0..data).step_by(piece.len()) {
        std::io::Read::read_exact(&mut random, &mut piece)?;
        file.write_all_at(&piece, 8 * at)?;
    }
    let ids = learn(nodes, origin, &["sparse".to_owned()])?;
    let [pool, sent] = read(nodes, &ids)?;
    for (what, bytes) in [
        ("bytes in the pool", pool),
        ("bytes between three nodes", sent),
    ] {
        let what = format!("an eighth of an image is no zeros: {what}, that eighth");
        let (ours, peer) = ([bytes / 1e6], [data as f64 / 1e6]);
        rows.push(Row::new(
            "sparse",
            what,
            "MB",
            &ours,
            &peer,
            Bar::AtMost(1.02),
        ));
    }
    fs::remove_file(path)?;
    Ok(())
}
