//! The `warm-1`, `warm-8`, `warm-64`, `warm-local`, `ranges-64k` and `ranges-1m` benchmarks: serving data that is
//! already cached, compared with file servers and other caches.

use anyhow::Result;

use super::{CacheFixture, Side};
use crate::{
    Options,
    load::LoadStats,
    row::{PassCriterion, Row},
    rows::side::{ServerRounds, best_server, measure},
    web::HttpServer,
};

const RANGE_CONNECTIONS: usize = 32;

pub(super) fn run(options: &Options, stage: &CacheFixture, rows: &mut Vec<Row>) -> Result<()> {
    if options.is_row_selected("warm-local") {
        measure_local_store(options, stage, rows)?;
    }
    let whole = [("warm-1", 1), ("warm-8", 8), ("warm-64", 64)];
    let ranges = [("ranges-64k", 64 << 10), ("ranges-1m", 1 << 20)];
    let wants = |id: &str| options.is_row_selected(id);
    if !whole.iter().any(|(id, _)| wants(id)) && !ranges.iter().any(|(id, _)| wants(id)) {
        return Ok(());
    }
    let (dir, files) = (&options.dir, options.dir.join("www"));
    let servers = if options.has_peers() {
        vec![
            ("nginx", HttpServer::nginx(dir, &files)?),
            ("nginx, buffered", HttpServer::nginx_buffered(dir, &files)?),
            (
                "Varnish",
                HttpServer::varnish(dir, stage.origin.api.address())?,
            ),
            ("lighttpd", HttpServer::lighttpd(dir, &files)?),
        ]
    } else {
        Vec::new()
    };
    let mut sides = vec![stage.glimpse_side(&stage.id)];
    let side = |(name, server): &(&'static str, HttpServer)| {
        Side::from_process(name, &server.process, server.api, "/object")
    };
    sides.extend(servers.iter().map(side));
    for side in &sides {
        side.warm_up()?;
    }
    for (id, connections) in whole.into_iter().filter(|(id, _)| wants(id)) {
        let (ours, peers) = measure(options, &sides, id, |side| {
            side.download_whole(connections, options.seconds())
        })?;
        match connections {
            _ if peers.is_empty() => rows.extend([
                ours.row(
                    id,
                    "server CPU of warm downloads",
                    "s/GiB",
                    LoadStats::cpu_per_gib,
                ),
                ours.row(
                    id,
                    "rate of warm downloads",
                    "GB/s",
                    LoadStats::gigabytes_per_second,
                ),
            ]),
            1 => single_connection_rows(id, &ours, &peers, rows),
            _ => many_connections_row(id, &ours, &peers, rows),
        }
    }
    for (id, len) in ranges.into_iter().filter(|(id, _)| wants(id)) {
        let (ours, peers) = measure(options, &sides, id, |side| {
            side.measure_ranges(len, options, RANGE_CONNECTIONS)
        })?;
        let rate = |figures: &LoadStats| figures.requests_per_second();
        if peers.is_empty() {
            rows.push(ours.row(id, "warm random ranges", "1/s", rate));
            continue;
        }
        let bars = if len < 1 << 20 {
            (0.95, 1.4)
        } else {
            (1.2, 1.5)
        };
        let nginx = peers.get(..1).unwrap_or_default();
        for (peers, bar) in [(peers.as_slice(), bars.0), (nginx, bars.1)] {
            if let Some(best) = best_server(peers, |peer| peer.median(rate)) {
                let what = format!("warm random ranges, 32 connections, {}", best.name);
                let we = ours.values_per_round(rate);
                let they = best.values_per_round(rate);
                rows.push(Row::new(
                    id,
                    what,
                    "1/s",
                    &we,
                    &they,
                    PassCriterion::AtLeast(bar),
                ));
            }
        }
    }
    Ok(())
}

/// Compares the CPU cost of serving a cached image from a local store with that of one from a remote store.
fn measure_local_store(options: &Options, stage: &CacheFixture, rows: &mut Vec<Row>) -> Result<()> {
    let id = stage.node.api.create("near")?;
    let file = super::super::random_file(options, "near")?;
    stage.node.api.upload(&id, &file)?;
    let near = Side {
        name: "glimpse, local",
        ..stage.glimpse_side(&id)
    };
    let sides = [near, stage.glimpse_side(&stage.id)];
    // The local image is served from the same cache as the remote one.
    for side in &sides {
        side.warm_up()?;
    }
    let (near, far) = measure(options, &sides, "warm-local", |side| {
        side.download_whole(1, options.seconds())
    })?;
    let cpu = LoadStats::cpu_per_gib;
    let far = far
        .first()
        .map(|far| far.values_per_round(cpu))
        .unwrap_or_default();
    let what = "warm 1 GiB of a local store, server CPU, of a remote one";
    let bar = PassCriterion::AtMost(1.1);
    rows.push(Row::new(
        "warm-local",
        what,
        "s/GiB",
        &near.values_per_round(cpu),
        &far,
        bar,
    ));
    Ok(())
}

/// Adds the result rows for a single connection. Glimpse's CPU cost is compared with that of the cheapest other server,
/// and its throughput with that of the fastest.
fn single_connection_rows(
    id: &'static str,
    ours: &ServerRounds,
    peers: &[ServerRounds],
    rows: &mut Vec<Row>,
) {
    let cpu = LoadStats::cpu_per_gib;
    let rate = LoadStats::gigabytes_per_second;
    if let Some(peer) = best_server(peers, |peer| -peer.median(cpu)) {
        let what = format!("warm 1 GiB, one connection, server CPU, {}", peer.name);
        let we = ours.values_per_round(cpu);
        let they = peer.values_per_round(cpu);
        rows.push(Row::new(
            id,
            what,
            "s/GiB",
            &we,
            &they,
            PassCriterion::AtMost(1.05),
        ));
    }
    if let Some(peer) = best_server(peers, |peer| peer.median(rate)) {
        let what = format!("warm 1 GiB, one connection, {}", peer.name);
        let we = ours.values_per_round(rate);
        let they = peer.values_per_round(rate);
        rows.push(Row::new(
            id,
            what,
            "GB/s",
            &we,
            &they,
            PassCriterion::AtLeast(0.95),
        ));
    }
}

/// Adds the row for many connections: the largest factor by which another server beats Glimpse in both CPU cost and
/// throughput.
fn many_connections_row(
    id: &'static str,
    ours: &ServerRounds,
    peers: &[ServerRounds],
    rows: &mut Vec<Row>,
) {
    let cpu = LoadStats::cpu_per_gib;
    let rate = LoadStats::gigabytes_per_second;
    let lead = |peer: &ServerRounds| {
        let by_cpu = ours.median(cpu) / peer.median(cpu);
        by_cpu.min(peer.median(rate) / ours.median(rate))
    };
    if let Some(peer) = best_server(peers, lead) {
        let what = format!("how far {} leads in CPU and GB/s both", peer.name);
        rows.push(Row::new(
            id,
            what,
            "x",
            &[lead(peer)],
            &[1.0],
            PassCriterion::AtMost(1.05),
        ));
    }
}
