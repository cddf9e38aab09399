//! The `cluster-storm`, `dedup` and `sparse` benchmarks: how much data the nodes of a cluster read from the origin,
//! cache and send to each other.

use std::{
    fs::{self, File},
    io::Write as _,
    os::unix::fs::FileExt as _,
    time::Duration,
};

use anyhow::Result;

use super::{create_remote_image, settings};
use crate::{
    Options, load,
    row::{PassCriterion, Row},
    rows::nodes::Nodes,
    web::HttpServer,
};

const CLIENTS: usize = 30;
const DEADLINE: Duration = Duration::from_secs(300);
const MIB: u64 = 1 << 20;

/// Settings that cache in memory only, because these nodes share one disk and real nodes do not.
const MEMORY_ONLY: &str = "cache = \"none\"\n[cache]\nmemory = \"1200MiB\"\n";

pub(super) fn run(options: &Options, origin: &HttpServer, rows: &mut Vec<Row>) -> Result<()> {
    if options.is_row_selected("cluster-storm") {
        measure_cold_burst(options, origin, rows)?;
    }
    if options.is_row_selected("dedup") || options.is_row_selected("sparse") {
        let nodes = start(options, 3, "")?;
        if options.is_row_selected("dedup") {
            measure_deduplication(options, origin, &nodes, rows)?;
        }
        if options.is_row_selected("sparse") {
            measure_sparse_image(options, origin, &nodes, rows)?;
        }
    }
    Ok(())
}

/// Starts a cluster of `count` nodes. `more` is appended to the settings, starting inside the remote store's section.
fn start(options: &Options, count: usize, more: &str) -> Result<Nodes> {
    let images = options.dir.join("cluster").join("images");
    let settings = settings(&images) + more;
    Nodes::start(options, count, None, &settings)
}

/// Measures clients on all nodes downloading an uncached image from an origin that is slower than they are.
fn measure_cold_burst(options: &Options, origin: &HttpServer, rows: &mut Vec<Row>) -> Result<()> {
    let mut alone = Vec::new();
    for count in [1, 3, 5] {
        // The single node is only the reference for the clusters, and a comparison of two builds needs no reference.
        if count == 1 && !options.has_peers() {
            continue;
        }
        let nodes = start(options, count, MEMORY_ONLY)?;
        let mut last = Vec::new();
        let mut read = Vec::new();
        for _ in options.each_round() {
            let id = create_remote_image(nodes.all[0].api, origin, "slow/object")?;
            let before = origin.bytes_sent()?;
            let path = format!("/v2/images/{id}/file");
            let got = load::fan_in(&nodes.servers(), CLIENTS, &path, DEADLINE)?;
            // Wait for the origin's access log, which records a response only after it has been sent completely.
            std::thread::sleep(Duration::from_millis(300));
            read.push((origin.bytes_sent()? - before) as f64 / options.object_bytes() as f64);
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
        rows.push(Row::new(
            id,
            what,
            "x",
            &read,
            &[1.0],
            PassCriterion::AtMost(1.01),
        ));
        let what = format!("{count} nodes: last byte of the last, one node");
        rows.push(Row::new(
            id,
            what,
            "s",
            &last,
            &alone,
            PassCriterion::AtMost(1.5),
        ));
        let slowest = last.iter().copied().reduce(f64::max);
        let what = format!("{count} nodes: last byte in the slowest round, one node");
        let goal = PassCriterion::AtMost(1.5);
        rows.push(Row::new(id, what, "s", slowest.as_slice(), &alone, goal));
    }
    Ok(())
}

/// Returns the bytes in the first node's disk cache, and the total bytes that the nodes have sent to each other.
fn cached_and_sent(nodes: &Nodes) -> Result<[f64; 2]> {
    let mut sent = 0.0;
    for node in &nodes.all {
        sent += node.admin.metric("cache_to_nodes_bytes_total")?;
    }
    let slots = nodes.all[0].admin.metric("cache_used_slots")?;
    Ok([slots * MIB as f64, sent])
}

/// Downloads the images through the first node, and returns the increase in its cached bytes and in the bytes sent
/// between nodes. The images' chunk digests must be known, but their chunks not cached.
fn read(nodes: &Nodes, ids: &[String]) -> Result<[f64; 2]> {
    let before = cached_and_sent(nodes)?;
    let first = &nodes.servers()[..1];
    for id in ids {
        load::fan_in(first, 1, &format!("/v2/images/{id}/file"), DEADLINE)?;
    }
    // Wait for the chunks in memory to be written to disk in the background.
    std::thread::sleep(Duration::from_secs(3));
    let after = cached_and_sent(nodes)?;
    Ok([after[0] - before[0], after[1] - before[1]])
}

/// Creates an image for each path and reads it so that its chunk digests are known, then clears the cache of every
/// node. Returns the image IDs.
fn build_manifests(nodes: &Nodes, origin: &HttpServer, paths: &[String]) -> Result<Vec<String>> {
    let mut ids = Vec::new();
    for path in paths {
        let id = create_remote_image(nodes.all[0].api, origin, path)?;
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

/// Measures deduplication across ten versions of an image. Each differs from the previous version in one chunk out
/// of 20.
fn measure_deduplication(
    options: &Options,
    origin: &HttpServer,
    nodes: &Nodes,
    rows: &mut Vec<Row>,
) -> Result<()> {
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
    let ids = build_manifests(nodes, origin, &paths)?;
    let one = read(nodes, &ids[..1])?;
    let more = read(nodes, &ids[1..])?;
    for (what, at) in [("bytes in the pool", 0), ("bytes between three nodes", 1)] {
        let what = format!("{VERSIONS} versions, 5 % of chunks changed each: {what}, one");
        let all = (one[at] + more[at]) / 1e6;
        let one = one[at] / 1e6;
        rows.push(Row::new(
            "dedup",
            what,
            "MB",
            &[all],
            &[one],
            PassCriterion::AtMost(1.6),
        ));
    }
    paths
        .iter()
        .try_for_each(|name| fs::remove_file(www.join(name)))?;
    Ok(())
}

/// Measures a sparse image: one eighth is data, in pieces spread over the whole image, and the rest is zeros.
fn measure_sparse_image(
    options: &Options,
    origin: &HttpServer,
    nodes: &Nodes,
    rows: &mut Vec<Row>,
) -> Result<()> {
    let data = options.object_bytes();
    let path = options.dir.join("www").join("sparse");
    let file = File::create(&path)?;
    file.set_len(8 * data)?;
    let mut random = File::open("/dev/urandom")?;
    let mut piece = vec![0; usize::try_from(16 * MIB)?];
    for at in (0..data).step_by(piece.len()) {
        std::io::Read::read_exact(&mut random, &mut piece)?;
        file.write_all_at(&piece, 8 * at)?;
    }
    let ids = build_manifests(nodes, origin, &["sparse".to_owned()])?;
    let [pool, sent] = read(nodes, &ids)?;
    for (what, bytes) in [
        ("bytes in the pool", pool),
        ("bytes between three nodes", sent),
    ] {
        let what = format!("an eighth of an image is not zeros: {what}, that eighth");
        let ours = [bytes / 1e6];
        let peer = [data as f64 / 1e6];
        rows.push(Row::new(
            "sparse",
            what,
            "MB",
            &ours,
            &peer,
            PassCriterion::AtMost(1.02),
        ));
    }
    fs::remove_file(path)?;
    Ok(())
}
