//! The `cold-storm`, `fill` and `first` benchmarks: downloads of uncached data, by many concurrent clients and by a
//! single client.

use std::time::Duration;

use anyhow::Result;

use super::{CacheFixture, Side};
use crate::{
    Options,
    load::{self, FanIn},
    row::{PassCriterion, Row, median},
    web::{HttpServer, SLICE},
};

const CLIENTS: usize = 32;
const DEADLINE: Duration = Duration::from_secs(120);

/// One server's measurements from each round.
#[derive(Default)]
struct Rounds {
    all: Vec<FanIn>,
    /// Bytes that the origin sent in each round, as a multiple of the object's size.
    read: Vec<f64>,
}

impl Rounds {
    fn values_per_round(&self, figure: impl Fn(&FanIn) -> f64) -> Vec<f64> {
        self.all.iter().map(figure).collect()
    }

    fn median(&self, figure: impl Fn(&FanIn) -> f64) -> f64 {
        median(&self.values_per_round(figure)).unwrap_or(0.0)
    }

    fn run(
        &mut self,
        options: &Options,
        stage: &CacheFixture,
        side: &Side,
        clients: usize,
    ) -> Result<()> {
        let before = stage.origin.bytes_sent()?;
        let path = &side.path;
        let got = load::fan_in(&[(side.pid, side.api)], clients, path, DEADLINE)?;
        // Wait for the origin's access log, which records a response only after it has been sent completely.
        std::thread::sleep(Duration::from_millis(300));
        let read = stage.origin.bytes_sent()? - before;
        self.read.push(read as f64 / options.object_bytes() as f64);
        self.all.push(got);
        Ok(())
    }
}

pub(super) fn run(options: &Options, stage: &CacheFixture, rows: &mut Vec<Row>) -> Result<()> {
    let kinds = [("cold-storm", CLIENTS), ("fill", 1), ("first", 1)];
    if !kinds.iter().any(|(id, _)| options.is_row_selected(id)) {
        return Ok(());
    }
    let dir = &options.dir;
    let origin = stage.origin.api.address();
    let peers = if options.has_peers() {
        Some((
            HttpServer::nginx_slices(dir, origin, SLICE)?,
            HttpServer::varnish(dir, origin)?,
        ))
    } else {
        None
    };
    // Read the image once so that the node has its manifest.
    stage.glimpse_side(&stage.id).download_whole(1, 0.1)?;
    let mut last = stage.id.clone();
    let gib = options.object_bytes() as f64 / f64::from(1u32 << 30);
    let gigabytes = options.object_bytes() as f64 / 1e9;
    for (id, clients) in kinds
        .into_iter()
        .filter(|(id, _)| options.is_row_selected(id))
    {
        let names = ["glimpse", "nginx, slices", "Varnish"];
        let [mut ours, mut nginx, mut other] = [(); 3].map(|()| Rounds::default());
        for round in options.each_round() {
            // Give each server something uncached: an evicted or new image for Glimpse, and a new URL for the others.
            stage.evict(&last)?;
            if id == "first" {
                last = stage.create_unread_image()?;
            }
            let image = last.clone();
            ours.run(options, stage, &stage.glimpse_side(&image), clients)?;
            let Some((slices, varnish)) = &peers else {
                continue;
            };
            let cold = format!("/object?{id}-{round}");
            let side = Side::from_process(names[1], &slices.process, slices.api, &cold);
            nginx.run(options, stage, &side, clients)?;
            let side = Side::from_process(names[2], &varnish.process, varnish.api, &cold);
            other.run(options, stage, &side, clients)?;
        }
        for (name, rounds) in names.iter().zip([&ours, &nginx, &other]) {
            if rounds.all.is_empty() {
                continue;
            }
            println!(
                "{id:<10} {name:<16} first byte {:>6.1} ms, last {:>6.2} s, {:>6.3} CPU s/GiB sent, origin read {:.3} x",
                rounds.median(|r| r.first),
                rounds.median(|r| r.last),
                rounds.median(|r| r.server_cpu) / gib / clients as f64,
                median(&rounds.read).unwrap_or(0.0),
            );
        }
        let read = format!("{clients} clients, cold: what the origin sent, in objects");
        let once = [1.0];
        rows.push(Row::new(
            id,
            read,
            "x",
            &ours.read,
            &once,
            PassCriterion::AtMost(1.001),
        ));
        if clients == 1 {
            let rate = |rounds: &Rounds| rounds.values_per_round(|r| gigabytes / r.last);
            let cpu = |rounds: &Rounds| rounds.values_per_round(|r| r.server_cpu / gib);
            let bars = match id {
                "fill" => (PassCriterion::AtLeast(1.0), PassCriterion::AtMost(1.0)),
                _ => (PassCriterion::Informational, PassCriterion::Informational),
            };
            let what = "one client, cold, nginx with slices";
            rows.push(Row::new(
                id,
                what,
                "GB/s",
                &rate(&ours),
                &rate(&nginx),
                bars.0,
            ));
            let what = "one client, cold, server CPU, nginx with slices";
            rows.push(Row::new(
                id,
                what,
                "s/GiB",
                &cpu(&ours),
                &cpu(&nginx),
                bars.1,
            ));
            continue;
        }
        for (what, unit, bar, figure) in [
            (
                "last byte of the last",
                "s",
                1.0,
                (|r| r.last) as fn(&FanIn) -> f64,
            ),
            ("first byte", "ms", 2.0, |r| r.first),
        ] {
            let (name, best) = if nginx.median(figure) < other.median(figure) {
                (names[1], &nginx)
            } else {
                (names[2], &other)
            };
            let what = format!("{clients} clients, cold: {what}, {name}");
            let we = ours.values_per_round(figure);
            let they = best.values_per_round(figure);
            rows.push(Row::new(
                id,
                what,
                unit,
                &we,
                &they,
                PassCriterion::AtMost(bar),
            ));
        }
    }
    Ok(())
}

impl CacheFixture {
    /// Evicts an image's data from the node's cache.
    fn evict(&self, id: &str) -> Result<()> {
        let path = format!("/v2/cache/{id}");
        self.node.api.exchange("DELETE", &path, "", b"").map(drop)
    }
}
