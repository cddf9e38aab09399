//! The `warm` and `pass` benchmarks: the overhead of an edge when no link limits it. Each server shares one CPU with
//! its clients, and the upstream uses the other.

use std::fs;

use anyhow::{Result, ensure};

use super::{
    BACKGROUND_CPU, MEASURED_CPU,
    client::VerifyingClient,
    measure_interleaved,
    network::Host,
    nodes::{ALL_ADMINS, Node},
    on_cpu, per_round,
};
use crate::{
    Options,
    keystone::Keystone,
    load::LoadStats,
    row::{PassCriterion, Row},
    rows::side::Side,
    web::{HttpServer, NO_SLICES, SLICE},
};

const CONNECTIONS: usize = 32;
const RANGE: u64 = 64 << 10;

/// Runs the `warm` benchmark on cached data. The edge has its upstream validate a token from a real Keystone, whereas
/// the baseline caches check no token.
pub(super) fn run_cached(options: &Options) -> Result<Vec<Row>> {
    let (_keystone, upstream) = on_cpu(BACKGROUND_CPU, || {
        let keystone = Keystone::start(options)?;
        let mut upstream =
            Node::start_upstream(options, Host::LOCAL, &keystone.glimpse_settings())?;
        upstream.api = keystone.with_admin_token(upstream.api)?;
        Ok((keystone, upstream))
    })?;
    let image = upstream.upload_image(options.object_bytes())?;
    let dir = &options.dir;
    let origin = upstream.address();
    let path = image.path();
    on_cpu(MEASURED_CPU, || {
        let edge = Node::start_edge(options, "warm", Host::LOCAL, origin, "")?;
        let peers = [
            (
                "nginx proxy_cache",
                HttpServer::nginx_slices(dir, origin, NO_SLICES)?,
            ),
            (
                "nginx proxy_cache, slices",
                HttpServer::nginx_slices(dir, origin, SLICE)?,
            ),
            ("Varnish", HttpServer::varnish(dir, origin)?),
        ];
        let peer = |(name, peer): &(&'static str, HttpServer)| {
            Side::from_process(name, &peer.process, peer.api, &path)
        };
        let [whole, sliced, varnish] = peers.each_ref().map(peer);
        let mut sides = [edge_under_test(&edge, &path), whole, sliced, varnish];
        for side in &mut sides {
            side.api.headers = upstream.api.headers;
        }
        let check = || {
            let mut all = sides.iter();
            all.try_for_each(|side| {
                VerifyingClient::from_api(side.api)?
                    .download(&image)
                    .map(drop)
            })
        };
        // These two downloads are also the warm-up.
        check()?;
        check()?;
        let is_refused = edge.client()?.download(&image).is_err();
        ensure!(is_refused, "the edge serves callers without a token");
        // Flush the data from the cache fills, so that writeback does not disturb a measurement.
        rustix::fs::sync();
        let wholes = measure_interleaved(options, &sides, |side| {
            side.download_whole(1, options.seconds())
        })?;
        let ranges = measure_interleaved(options, &sides, |side| {
            side.measure_ranges(RANGE, options, CONNECTIONS)
        })?;
        check()?;
        let cpu = LoadStats::cpu_per_gib;
        let rate = LoadStats::requests_per_second;
        let mut rows = Vec::new();
        for (what, unit, figure, all, bar) in [
            (
                "whole, server CPU",
                "s/GiB",
                cpu as fn(&_) -> _,
                &wholes,
                PassCriterion::AtMost(1.1),
            ),
            (
                "64 KiB ranges, server CPU",
                "s/GiB",
                cpu,
                &ranges,
                PassCriterion::AtMost(1.1),
            ),
            (
                "64 KiB ranges",
                "1/s",
                rate,
                &ranges,
                PassCriterion::AtLeast(1.0),
            ),
        ] {
            let ours = per_round(&all[0], figure);
            for (peer, bar) in [(1, bar), (2, bar), (3, PassCriterion::Informational)] {
                let what = format!("{what}, {}", sides[peer].name);
                let theirs = &all[peer];
                rows.push(Row::new(
                    "warm",
                    what,
                    unit,
                    &ours,
                    &per_round(theirs, figure),
                    bar,
                ));
            }
        }
        Ok(rows)
    })
}

/// Runs the `pass` benchmark on proxied requests. The upstream is an nginx that serves an image's metadata from a file,
/// because a slower upstream would hide the cost of the proxies.
pub(super) fn run_proxied(options: &Options) -> Result<Vec<Row>> {
    let (path, record) = {
        let node = Node::start_upstream(options, Host::LOCAL, ALL_ADMINS)?;
        let path = format!("/v2/images/{}", node.upload_image(RANGE)?.id);
        let record = node.api.get_bytes(&path)?;
        (path, record)
    };
    let root = crate::rows::fresh_data_dir(options, "edge-records")?;
    fs::create_dir_all(root.join("v2/images"))?;
    fs::write(root.join(path.trim_start_matches('/')), &record)?;
    let origin = on_cpu(BACKGROUND_CPU, || HttpServer::nginx(&options.dir, &root))?;
    let [ours, theirs] = on_cpu(MEASURED_CPU, || {
        let edge = Node::start_edge(options, "pass", Host::LOCAL, origin.api.address(), "")?;
        let nginx = HttpServer::nginx_proxy(&options.dir, origin.api.address())?;
        let sides = [
            edge_under_test(&edge, &path),
            Side::from_process("nginx", &nginx.process, nginx.api, &path),
        ];
        measure_interleaved(options, &sides, |side| {
            ensure!(side.api.get_bytes(&path)? == record, "another record came");
            side.download_whole(CONNECTIONS, options.seconds())
        })
    })?;
    let row = |what, unit, figure: fn(&LoadStats) -> f64| {
        let what = format!("{} bytes of JSON, {what}, nginx proxy_pass", record.len());
        let (ours, theirs) = (per_round(&ours, figure), per_round(&theirs, figure));
        Row::new(
            "pass",
            what,
            unit,
            &ours,
            &theirs,
            PassCriterion::AtLeast(0.6),
        )
    };
    Ok(vec![
        row("requests", "1/s", LoadStats::requests_per_second),
        row("requests by CPU time", "1/CPU s", |all| {
            1.0 / all.cpu_per_request()
        }),
    ])
}

fn edge_under_test(edge: &Node, path: &str) -> Side {
    Side {
        name: "edge",
        pid: edge.pid(),
        api: edge.api,
        path: path.to_owned(),
    }
}
