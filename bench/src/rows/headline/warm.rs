//! Warm downloads and ranges, compared with nginx. Servers and client share one CPU, and write no access log.

use anyhow::Result;

use super::{Figure, Goal, Rounds, Run};
use crate::{
    glimpse::{Glimpse, NO_ACCESS_LOG},
    load::LoadStats,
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
        if ["warm", "ranges-4k", "ranges"]
            .iter()
            .any(|id| run.is_selected(id))
        {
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
        let node = Glimpse::start_with(
            build,
            &fresh_data_dir(build, "glimpse-warm")?,
            NO_ACCESS_LOG,
        )?;
        let side = Side::upload("glimpse", &node.process, node.api, &file)?;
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
    for (id, len) in [("ranges-4k", SMALL_RANGE), ("ranges", RANGE)] {
        run.measure_row(id, |rounds| {
            let load =
                |side: &Side| side.measure_ranges_for(len, options, RANGE_CONNECTIONS, seconds);
            let stats = rounds.compare(&nodes, |(_, side)| load(side), || load(&peer))?;
            let what = format!("Warm {} KiB ranges", len >> 10);
            let figure = Figure::new(
                &what,
                "requests/s",
                stats.map(LoadStats::requests_per_second),
            );
            Ok(vec![
                figure.with_peer("nginx").with_goal(Goal::AtLeast(1.3)),
            ])
        });
    }
    Ok(())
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
