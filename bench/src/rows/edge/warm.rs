//! The `warm` and `pass` benchmarks: the overhead of an edge when no link limits it. Each server shares one CPU with
//! its clients, and the upstream uses the other.

use std::fs;

use anyhow::{Result, ensure};

use super::{
    FAR, NEAR, by_turns,
    client::Client,
    each,
    network::Host,
    nodes::{Node, OPEN},
    on_cpu,
};
use crate::{
    Options,
    keystone::Keystone,
    load::Figures,
    row::{Bar, Row},
    rows::side::Side,
    web::{NO_SLICES, SLICE, Server},
};

const CONNECTIONS: usize = 32;
const RANGE: u64 = 64 << 10;

/// Seconds of reading from the edge before measurements start. The edge rewrites a chunk once, after serving it 64
/// times, and that must not happen during a measurement.
const WARM_UP: f64 = 27.0;

/// Runs the `warm` benchmark on cached data. The edge has its upstream validate a token from a real Keystone, whereas
/// the baseline caches check no token.
pub(super) fn cached(options: &Options) -> Result<Vec<Row>> {
    let (_keystone, upstream) = on_cpu(FAR, || {
        let keystone = Keystone::start(&options.dir)?;
        let mut upstream = Node::upstream(options, Host::HERE, &keystone.of_glimpse())?;
        upstream.api = keystone.asked(upstream.api)?;
        Ok((keystone, upstream))
    })?;
    let image = upstream.image(options.object_bytes())?;
    let (dir, origin, path) = (&options.dir, upstream.address(), image.path());
    on_cpu(NEAR, || {
        let edge = Node::edge(options, "warm", Host::HERE, origin, "")?;
        let peers = [
            (
                "nginx proxy_cache",
                Server::nginx_slices(dir, origin, NO_SLICES)?,
            ),
            (
                "nginx proxy_cache, slices",
                Server::nginx_slices(dir, origin, SLICE)?,
            ),
            ("Varnish", Server::varnish(dir, origin)?),
        ];
        let peer =
            |(name, peer): &(&'static str, Server)| Side::of(name, &peer.process, peer.api, &path);
        let [whole, sliced, varnish] = peers.each_ref().map(peer);
        let mut sides = [side(&edge, &path), whole, sliced, varnish];
        for side in &mut sides {
            side.api.headers = upstream.api.headers;
        }
        let check = || {
            let mut all = sides.iter();
            all.try_for_each(|side| Client::of(side.api)?.download(&image).map(drop))
        };
        check()?;
        let is_refused = edge.client()?.download(&image).is_err();
        ensure!(is_refused, "the edge serves callers without a token");
        // Flush the data from the cache fills, so that writeback does not disturb a measurement.
        rustix::fs::sync();
        sides[0].whole(1, if options.quick { 1.0 } else { WARM_UP })?;
        let wholes = by_turns(options, &sides, |side| side.whole(1, options.seconds()))?;
        let ranges = by_turns(options, &sides, |side| {
            side.ranges(RANGE, options, CONNECTIONS)
        })?;
        check()?;
        let (cpu, rate) = (Figures::cpu_per_gib, Figures::requests_per_second);
        let mut rows = Vec::new();
        for (what, unit, figure, all, bar) in [
            (
                "whole, server CPU",
                "s/GiB",
                cpu as fn(&_) -> _,
                &wholes,
                Bar::AtMost(1.1),
            ),
            (
                "64 KiB ranges, server CPU",
                "s/GiB",
                cpu,
                &ranges,
                Bar::AtMost(1.1),
            ),
            ("64 KiB ranges", "1/s", rate, &ranges, Bar::AtLeast(1.0)),
        ] {
            let ours = each(&all[0], figure);
            for (peer, bar) in [(1, bar), (2, bar), (3, Bar::Shown)] {
                let (what, theirs) = (format!("{what}, {}", sides[peer].name), &all[peer]);
                rows.push(Row::new(
                    "warm",
                    what,
                    unit,
                    &ours,
                    &each(theirs, figure),
                    bar,
                ));
            }
        }
        Ok(rows)
    })
}

/// Runs the `pass` benchmark on proxied requests. The upstream is an nginx that serves an image's metadata from a file,
/// because a slower upstream would hide the cost of the proxies.
pub(super) fn passed(options: &Options) -> Result<Vec<Row>> {
    let (path, record) = {
        let node = Node::upstream(options, Host::HERE, OPEN)?;
        let path = format!("/v2/images/{}", node.image(RANGE)?.id);
        let record = node.api.get_bytes(&path)?;
        (path, record)
    };
    let root = crate::rows::fresh(options, "edge-records")?;
    fs::create_dir_all(root.join("v2/images"))?;
    fs::write(root.join(path.trim_start_matches('/')), &record)?;
    let origin = on_cpu(FAR, || Server::nginx(&options.dir, &root))?;
    let [ours, theirs] = on_cpu(NEAR, || {
        let edge = Node::edge(options, "pass", Host::HERE, origin.api.address(), "")?;
        let nginx = Server::nginx_proxy(&options.dir, origin.api.address())?;
        let sides = [
            side(&edge, &path),
            Side::of("nginx", &nginx.process, nginx.api, &path),
        ];
        by_turns(options, &sides, |side| {
            ensure!(side.api.get_bytes(&path)? == record, "another record came");
            side.whole(CONNECTIONS, options.seconds())
        })
    })?;
    let row = |what, unit, figure: fn(&Figures) -> f64| {
        let what = format!("{} bytes of JSON, {what}, nginx proxy_pass", record.len());
        let (ours, theirs) = (each(&ours, figure), each(&theirs, figure));
        Row::new("pass", what, unit, &ours, &theirs, Bar::AtLeast(0.6))
    };
    Ok(vec![
        row("requests", "1/s", Figures::requests_per_second),
        row("requests by CPU time", "1/CPU s", |all| {
            1.0 / all.cpu_per_request()
        }),
    ])
}

fn side(edge: &Node, path: &str) -> Side {
    Side {
        name: "edge",
        pid: edge.pid(),
        api: edge.api,
        path: path.to_owned(),
    }
}
