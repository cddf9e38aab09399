//! The `verify`, `memory` and `idle-readers` benchmarks: the CPU and memory cost of keeping and serving cached chunks.

use std::{
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::Result;

use super::{create_remote_image, is_measured_in_process, settings};
use crate::{
    Options,
    glimpse::Glimpse,
    load, process,
    row::{PassCriterion, Row},
    rows::{fresh_data_dir, restart},
    web::HttpServer,
};

/// The node's audit interval. A chunk that was last verified longer ago than this is verified again.
const AUDIT_INTERVAL: Duration = Duration::from_secs(10);
const SLOW_READERS: usize = 1000;
const DEADLINE: Duration = Duration::from_secs(60);
const ENTRIES: u64 = 100_000;

pub(super) fn run(options: &Options, origin: &HttpServer, rows: &mut Vec<Row>) -> Result<()> {
    if options.is_row_selected("verify") || options.is_row_selected("idle-readers") {
        let data = fresh_data_dir(options, "glimpse-held")?;
        let settings = settings(&data.join("images"));
        let audited = format!("{settings}[cache]\naudit_interval = \"{AUDIT_INTERVAL:?}\"\n");
        let node = Glimpse::start_with(options, &data, &audited)?;
        let path = format!(
            "/v2/images/{}/file",
            create_remote_image(node.api, origin, "object")?
        );
        let server = [(node.process.pid(), node.api)];
        let pass = || load::fan_in(&server, 1, &path, DEADLINE);
        // Warm up until the whole image is in memory.
        for _ in 0..3 {
            pass()?;
            sleep(Duration::from_secs(1));
        }
        if options.is_row_selected("verify") {
            let gib = options.object_bytes() as f64 / f64::from(1u32 << 30);
            let mut costs = Vec::new();
            let mut last_pass = Instant::now();
            for _ in options.each_round() {
                sleep(AUDIT_INTERVAL.saturating_sub(last_pass.elapsed()));
                let (first, second) = (pass()?.server_cpu / gib, pass()?.server_cpu / gib);
                println!("verify     first pass {first:.3}, second {second:.3} CPU s/GiB");
                last_pass = Instant::now();
                // When comparing two builds, use the whole cost of the verifying download: the difference is too noisy.
                costs.push(if options.has_peers() {
                    first - second
                } else {
                    first
                });
            }
            let what = if options.has_peers() {
                "a pass that checks all chunks, beyond one that checks none; the bar"
            } else {
                "server CPU of a pass that checks all chunks"
            };
            rows.push(Row::new(
                "verify",
                what,
                "s/GiB",
                &costs,
                &[0.2],
                PassCriterion::AtMost(1.0),
            ));
        }
        if options.is_row_selected("idle-readers") {
            let memory = || process::rss_anon(node.process.pid()) as f64 / f64::from(1 << 20);
            let idle = memory();
            let stalled = load::with_stalled_clients(node.api, SLOW_READERS, &path, || {
                sleep(Duration::from_secs(5));
                memory()
            });
            let what = format!("RssAnon of {SLOW_READERS} downloads that stand still; the bar");
            let more = [stalled? - idle];
            rows.push(Row::new(
                "idle-readers",
                what,
                "MiB",
                &more,
                &[64.0],
                PassCriterion::AtMost(1.0),
            ));
        }
    }
    if options.is_row_selected("memory") && is_measured_in_process(options, "memory") {
        // Measure this process, because the cache runs inside it.
        let own = || process::rss_anon(std::process::id()) as f64;
        let before = own();
        let cache = restart::fill_pool(&fresh_data_dir(options, "pool")?, ENTRIES)?;
        let each = (own() - before) / ENTRIES as f64;
        drop(cache);
        let what = format!("memory for each of {ENTRIES} chunks in the pool; the bar");
        rows.push(Row::new(
            "memory",
            what,
            "B",
            &[each],
            &[256.0],
            PassCriterion::AtMost(1.0),
        ));
        drop(fresh_data_dir(options, "pool")?);
    }
    Ok(())
}
