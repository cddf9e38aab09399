//! Warm downloads and ranges, compared with file servers. Servers and client share one CPU, and write no access log.

use std::path::Path;

use anyhow::Result;

use super::{Figure, Goal, Rounds, Run};
use crate::{
    Options,
    glimpse::{Glimpse, NO_ACCESS_LOG},
    load::{LoadStats, cold_reads},
    rows::{
        curl, fresh_data_dir, object_file,
        serve::{RANGE, RANGE_CONNECTIONS, SMALL_RANGE},
        side::{Side, WARM_UP_DOWNLOADS},
        tls, with_pinned_cpu,
    },
    web::HttpServer,
};

pub(super) fn measure(run: &Run) -> Result<()> {
    with_pinned_cpu(|| {
        run.measure_row("tls", |rounds| measure_tls(run, rounds));
        run.reset_directories()?;
        run.measure_row("ranges-4k", |rounds| measure_small_ranges(run, rounds));
        if run.is_selected("warm") || run.is_selected("ranges") {
            run.reset_directories()?;
            measure_plain(run)?;
        }
        Ok(())
    })
}

fn measure_plain(run: &Run) -> Result<()> {
    let options = &run.options;
    let file = object_file(options)?;
    let nginx = HttpServer::nginx(&options.dir, &options.dir.join("www"))?;
    let peer = Side::from_process("nginx", &nginx.process, nginx.api, "/object");
    peer.warm_up()?;
    let nodes = run.start_builds(|build| {
        let (node, side) = start_node(build, &file)?;
        side.warm_up()?;
        Ok((node, side))
    })?;
    rustix::fs::sync();
    // Each round measures the build twice.
    let seconds = options.seconds() / 2.0;
    run.measure_row("warm", |rounds| {
        let load = |side: &Side| side.download_whole(1, seconds);
        let stats = rounds.compare(&nodes, |(_, side)| load(side), || load(&peer))?;
        let figure = Figure::new(
            "Warm download, CPU time",
            "s/GiB",
            stats.map(LoadStats::cpu_per_gib),
        );
        Ok(vec![figure.with_peer("nginx").with_goal(Goal::AtMost(1.0))])
    });
    run.measure_row("ranges", |rounds| {
        let load =
            |side: &Side| side.measure_ranges_for(RANGE, options, RANGE_CONNECTIONS, seconds);
        let stats = rounds.compare(&nodes, |(_, side)| load(side), || load(&peer))?;
        let figure = Figure::new(
            "Warm 64 KiB ranges",
            "requests/s",
            stats.map(LoadStats::requests_per_second),
        );
        Ok(vec![
            figure.with_peer("nginx").with_goal(Goal::AtLeast(1.3)),
        ])
    });
    Ok(())
}

/// Starts a new node, and uploads `file` to it.
fn start_node(build: &Options, file: &Path) -> Result<(Glimpse, Side)> {
    let data = fresh_data_dir(build, "glimpse-warm")?;
    let node = Glimpse::start_with(build, &data, NO_ACCESS_LOG)?;
    let side = Side::upload("glimpse", &node.process, node.api, file)?;
    Ok((node, side))
}

/// Starts a new edge in front of `upstream`, and fills its cache with that server's object.
fn start_edge(build: &Options, upstream: &Side) -> Result<(Glimpse, Side)> {
    let data = fresh_data_dir(build, "edge-warm")?;
    let address = upstream.api.address();
    let settings = format!("[edge]\nupstream = \"http://{address}\"\n{NO_ACCESS_LOG}");
    let edge = Glimpse::start_with(build, &data, &settings)?;
    let side = Side::from_process("edge", &edge.process, edge.api, &upstream.path);
    side.warm_up()?;
    Ok((edge, side))
}

/// Measures 4 KiB ranges directly after one whole download, again after a minute of that load, and on an edge.
fn measure_small_ranges(run: &Run, rounds: Rounds) -> Result<Vec<Figure>> {
    let options = &run.options;
    let file = object_file(options)?;
    let lighttpd = HttpServer::lighttpd(&options.dir, &options.dir.join("www"))?;
    let peer = Side::from_process("lighttpd", &lighttpd.process, lighttpd.api, "/object");
    let rate = |side: &Side, seconds: f64| -> Result<f64> {
        let stats = side.measure_ranges_for(SMALL_RANGE, options, RANGE_CONNECTIONS, seconds)?;
        Ok(stats.requests_per_second())
    };
    let rate_after_download = |side: &Side, seconds: f64| -> Result<f64> {
        rustix::fs::sync();
        cold_reads::download_whole(side.api, &side.path, options.object_bytes())?;
        rate(side, seconds)
    };

    // Ranges could change how a node serves the image, so each of these samples has a new node.
    let seconds = options.seconds() / 2.0;
    let at_once = rounds.compare(
        &run.builds,
        |build| {
            let (_node, side) = start_node(build, &file)?;
            rate_after_download(&side, seconds)
        },
        || rate_after_download(&peer, seconds),
    )?;

    let minute = if options.quick { seconds } else { 60.0 };
    let nodes = run.start_builds(|build| start_node(build, &file))?;
    for side in nodes.iter().map(|(_, side)| side).chain([&peer]) {
        rate_after_download(side, minute)?;
    }
    let later = rounds.compare(
        &nodes,
        |(_, side)| rate(side, seconds),
        || rate(&peer, seconds),
    )?;

    // The edges come last, because their fetches fill the caches of the nodes.
    let upstreams = run.builds.iter().zip(&nodes);
    let edges = upstreams.map(|(build, (_, upstream))| start_edge(build, upstream));
    let edges = edges.collect::<Result<Vec<_>>>()?;
    rustix::fs::sync();
    let on_edge = rounds.compare(
        &edges,
        |(_, side)| rate(side, seconds),
        || rate(&peer, seconds),
    )?;

    Ok(vec![
        Figure::new("4 KiB ranges after a whole download", "requests/s", at_once)
            .with_peer("lighttpd")
            .with_goal(Goal::AtLeast(0.7)),
        Figure::new("The same after a minute", "requests/s", later)
            .with_peer("lighttpd")
            .with_goal(Goal::AtLeast(0.85)),
        Figure::new("4 KiB ranges on an edge", "requests/s", on_edge)
            .with_peer("lighttpd")
            .with_goal(Goal::AtLeast(0.65)),
    ])
}

fn measure_tls(run: &Run, rounds: Rounds) -> Result<Vec<Figure>> {
    let dir = &run.options.dir;
    let bytes = run.options.object_bytes();
    let [cert, key] = tls::write_certificate(dir)?;
    let nodes = run.start_builds(|build| tls::start_node(build, &cert, &key))?;
    let nginx = HttpServer::nginx_tls(dir, &dir.join("www"), &cert, &key)?;
    let peer_url = format!("https://{}/object", nginx.api.address());
    for url in nodes.iter().map(|(_, url)| url).chain([&peer_url]) {
        for _ in 0..WARM_UP_DOWNLOADS {
            curl::download(url, bytes)?;
        }
    }
    let rates = rounds.compare(
        &nodes,
        |(node, url)| tls::gib_per_cpu_second(node.process.pid(), url, bytes),
        || tls::gib_per_cpu_second(nginx.process.pid(), &peer_url, bytes),
    )?;
    let figure = Figure::new("Warm TLS download, per second of CPU time", "GiB/s", rates);
    Ok(vec![
        figure.with_peer("nginx").with_goal(Goal::AtLeast(1.3)),
    ])
}
