//! The `memory` and `catch-up` benchmarks of the `cluster` suite. They measure how much memory a large registry needs
//! on each node, and how quickly the replacement for a lost node catches up while writes continue.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};

use super::{
    cluster::print_stats,
    nodes::{Nodes, count_voters},
};
use crate::{
    Options,
    etcd::{self, Etcd},
    glimpse::{self, Glimpse},
    load::{RequestPattern, load_at_rate, load_servers},
    process,
    row::{PassCriterion, Row, median},
};

/// Maximum time for a replacement node to catch up and become a voter.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(600);

/// Number of 3 s latency measurements taken as a baseline before each node loss. At this write rate, the registry's
/// tables are being written to disk about half of the time, for some 15 s at a stretch. Six measurements overlap those
/// writes about as much as the measurements during the catch-up do.
const BASELINE_ROUNDS: u32 = 6;

/// Runs both benchmarks on a dedicated cluster. `value` is the size of an etcd value in bytes.
pub(super) fn run(options: &Options, value: usize) -> Result<Vec<Row>> {
    let count = options.large_image_count();
    let mut nodes = Nodes::start_populated(options, count)?;
    let ask = RequestPattern::Patch(nodes.image_paths(count)?);
    let mut rows = Vec::new();
    if options.is_row_selected("memory") {
        let etcd = Etcd::start(&options.dir, count as u64, value)
            .inspect_err(|error| eprintln!("etcd did not start: {error:#}"))
            .ok();
        let mut ours = Vec::new();
        let mut peer = Vec::new();
        for _ in 0..options.rounds {
            print_stats(
                "memory",
                "glimpse",
                load_servers(&nodes.servers(), 64, options.seconds(), &ask)?,
            );
            ours.extend(
                nodes
                    .servers()
                    .iter()
                    .map(|(pid, _)| anonymous_memory(*pid)),
            );
            if let Some(etcd) = &etcd {
                print_stats(
                    "memory",
                    "etcd",
                    etcd.run_load(etcd::EtcdRequest::Put, 64, options.seconds())?,
                );
                peer.extend(etcd.pids().map(anonymous_memory));
            }
        }
        let what =
            format!("RssAnon of a node with {count} images under load; etcd with as many keys");
        rows.push(Row::new(
            "memory",
            what,
            "MB",
            &ours,
            &peer,
            PassCriterion::AtMost(0.5),
        ));
    }
    if options.is_row_selected("catch-up") {
        rows.extend(catch_up(options, &mut nodes, &ask)?);
    }
    Ok(rows)
}

fn anonymous_memory(pid: u32) -> f64 {
    process::rss_anon(pid) as f64 / 1e6
}

/// Repeatedly replaces the last node as if it had been lost with its disk. Measures the time to catch up and the write
/// latency during that time.
fn catch_up(options: &Options, nodes: &mut Nodes, ask: &RequestPattern) -> Result<Vec<Row>> {
    let seconds = options.seconds();
    let left = nodes.servers()[..2].to_vec();
    let peaks = (0..options.rounds)
        .map(|_| Ok(load_servers(&left, 64, seconds, ask)?.requests_per_second()))
        .collect::<Result<Vec<_>>>()?;
    let rate = median(&peaks).unwrap_or(0.0) / 2.0;
    let p99 = || -> Result<f64> {
        Ok(print_stats(
            "catch-up",
            "glimpse",
            load_at_rate(&left, 256, rate, seconds, ask)?,
        )
        .p99)
    };
    let mut took = Vec::new();
    let mut before = Vec::new();
    let mut meanwhile = Vec::new();
    for round in 0..options.rounds {
        for _ in 0..BASELINE_ROUNDS {
            before.push(p99()?);
        }
        let begun = replace_last(options, nodes, round)?;
        let mut now = Vec::new();
        while count_voters(options, &nodes.data_dirs[0])? < 3 {
            if begun.elapsed() > CATCH_UP_TIMEOUT {
                bail!("the new node does not vote in time");
            }
            now.push(p99()?);
        }
        let seconds = begun.elapsed().as_secs_f64();
        println!("catch-up  {seconds:.1} s, p99 meanwhile: {now:.1?}");
        took.push(seconds);
        meanwhile.extend(now);
    }
    Ok(vec![
        Row::new(
            "catch-up",
            format!(
                "until a new node votes with {} images",
                options.large_image_count()
            ),
            "s",
            &took,
            &[60.0],
            PassCriterion::AtMost(1.0),
        ),
        Row::new(
            "catch-up",
            format!("p99 of {rate:.0} writes/s meanwhile, before"),
            "ms",
            &meanwhile,
            &before,
            PassCriterion::AtMost(2.0),
        ),
    ])
}

/// Kills the last node and starts an empty replacement. Returns the time at which the replacement began.
fn replace_last(options: &Options, nodes: &mut Nodes, round: usize) -> Result<Instant> {
    let data = nodes.data_dirs[2].clone();
    nodes.all[2].process.kill();
    // Rename the directory instead of deleting it. Deletion would load the disk, which these nodes share and real
    // nodes do not.
    std::fs::rename(&data, data.with_extension(format!("lost-{round}")))?;
    let begun = Instant::now();
    let config = glimpse::write_config(&data, process::free_ports()?, &nodes.settings[2])?;
    let join = ["cluster", "join", &nodes.join_address, "--replace"];
    process::run(&mut glimpse::command(options, &join, &config))?;
    nodes.all[2] = Glimpse::start_with(options, &data, &nodes.settings[2])?;
    Ok(begun)
}
