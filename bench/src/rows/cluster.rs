//! The `cluster` benchmark suite compares three Glimpse nodes with three etcd members. All run on this machine, and
//! only one side is under load at a time.

use anyhow::Result;

use crate::{
    Options,
    api::Api,
    etcd::{self, Etcd},
    load::{LoadStats, RequestPattern, load_at_rate, load_servers},
    row::{PassCriterion, Row},
};

use super::{failover, large, nodes::Nodes, two_copies};

/// Number of images in Glimpse, and of keys in etcd.
const IMAGES: usize = 100_000;

/// Size of an etcd value in bytes. It matches what Glimpse's log stores for one image update.
const VALUE: usize = 256;

/// For each load: the IDs of its write and read rows, the number of concurrent clients, and the target ratios for
/// writes and reads.
const LOADS: [(&str, &str, usize, f64, Option<f64>); 4] = [
    ("put-1", "", 1, 1.0, None),
    ("put-16", "", 16, 1.0, None),
    ("put-64", "read-64", 64, 1.5, Some(2.0)),
    ("put-256", "read-256", 256, 1.2, Some(2.0)),
];

/// The rows that use the smaller registry.
const SMALL_ROWS: [&str; 8] = [
    "put-1", "put-16", "put-64", "put-256", "read-64", "read-256", "p99", "failover",
];
/// The rows that use the large registry.
const LARGE_ROWS: [&str; 2] = ["memory", "catch-up"];

/// Runs the `cluster` suite and returns its rows.
pub(crate) fn cluster(options: &Options) -> Result<Vec<Row>> {
    options.check_rows(&[&SMALL_ROWS[..], &LARGE_ROWS[..], &[two_copies::ROW][..]].concat())?;
    let mut rows = Vec::new();
    if SMALL_ROWS.iter().any(|row| options.is_row_selected(row)) {
        rows.extend(run_small_registry_rows(options)?);
    }
    if LARGE_ROWS.iter().any(|row| options.is_row_selected(row)) {
        rows.extend(large::run(options, VALUE)?);
    }
    if options.is_row_selected(two_copies::ROW) {
        rows.push(two_copies::run(options)?);
    }
    Ok(rows)
}

/// Runs the benchmarks that use the smaller registry.
fn run_small_registry_rows(options: &Options) -> Result<Vec<Row>> {
    let mut nodes = Nodes::start_populated(options, IMAGES)?;
    let servers = nodes.servers();
    let paths = nodes.image_paths(IMAGES)?;
    let mut etcd = Etcd::start(&options.dir, IMAGES as u64, VALUE)
        .inspect_err(|error| eprintln!("etcd did not start: {error:#}"))
        .ok();
    write_all(&servers, &paths)?;
    let mut rows = Vec::new();
    let mut costs = (Vec::new(), Vec::new());
    for (put, read, clients, bar, read_bar) in LOADS {
        let wanted = [(put, Some(bar)), (read, read_bar)];
        for (id, bar) in wanted {
            let Some(bar) = bar else {
                continue;
            };
            if !options.is_row_selected(id) {
                continue;
            }
            let (ask, theirs, what) = if id == put {
                (
                    RequestPattern::Patch(paths.clone()),
                    etcd::EtcdRequest::Put,
                    "changes of one property",
                )
            } else {
                (
                    RequestPattern::Paths(paths.clone()),
                    etcd::EtcdRequest::Get,
                    "linearizable image shows",
                )
            };
            let mut ours = Vec::new();
            let mut peer = Vec::new();
            for _ in 0..options.rounds {
                let figures = load_servers(&servers, clients, options.seconds(), &ask)?;
                ours.push(print_stats(id, "glimpse", figures));
                if let Some(etcd) = &etcd {
                    let figures = etcd.run_load(theirs, clients, options.seconds())?;
                    peer.push(print_stats(id, "etcd", figures));
                }
            }
            if id == "put-64" {
                costs = (ours.clone(), peer.clone());
            }
            let rate = |all: &[LoadStats]| -> Vec<f64> {
                all.iter().map(|one| one.requests_per_second()).collect()
            };
            let what = format!("{what}, {clients} clients, 3 nodes; etcd, 3 members");
            rows.push(Row::new(
                id,
                what,
                "1/s",
                &rate(&ours),
                &rate(&peer),
                PassCriterion::AtLeast(bar),
            ));
        }
    }
    if options.is_row_selected("p99") {
        rows.push(measure_write_p99(options, &servers, &paths, etcd.as_ref())?);
    }
    if options.is_row_selected("put-64") {
        let cost = |all: &[LoadStats]| -> Vec<f64> {
            all.iter().map(|one| one.cpu_per_request() * 1e5).collect()
        };
        let what = "CPU of all nodes for 100,000 writes (put-64); etcd";
        let (ours, peer) = (cost(&costs.0), cost(&costs.1));
        rows.push(Row::new(
            "cost",
            what,
            "s",
            &ours,
            &peer,
            PassCriterion::AtMost(1.0),
        ));
    }
    if options.is_row_selected("failover") {
        rows.extend(failover::run(
            options,
            &mut nodes.all,
            &nodes.data_dirs,
            etcd.as_mut(),
        )?);
    }
    Ok(rows)
}

/// Makes at least as many updates in Glimpse as it has images, to match etcd, which was filled with one write per key.
fn write_all(servers: &[(u32, Api)], paths: &[String]) -> Result<()> {
    let ask = RequestPattern::Patch(paths.to_vec());
    let mut written = 0;
    while written < paths.len() as u64 {
        written += load_servers(servers, 256, 1.0, &ask)?.requests;
    }
    Ok(())
}

/// Measures the p99 latency of writes at a fixed rate: half the peak throughput of Glimpse or etcd, whichever is
/// slower.
fn measure_write_p99(
    options: &Options,
    servers: &[(u32, Api)],
    paths: &[String],
    etcd: Option<&Etcd>,
) -> Result<Row> {
    let ask = RequestPattern::Patch(paths.to_vec());
    let seconds = options.seconds();
    let most = |figures: LoadStats| figures.requests_per_second();
    let mut peak = most(load_servers(servers, 64, seconds, &ask)?);
    if let Some(etcd) = etcd {
        peak = peak.min(most(etcd.run_load(etcd::EtcdRequest::Put, 64, seconds)?));
    }
    let rate = peak / 2.0;
    let mut ours = Vec::new();
    let mut peer = Vec::new();
    for _ in 0..options.rounds {
        ours.push(
            print_stats(
                "p99",
                "glimpse",
                load_at_rate(servers, 256, rate, seconds, &ask)?,
            )
            .p99,
        );
        if let Some(etcd) = etcd {
            peer.push(print_stats("p99", "etcd", etcd.load_at_rate(rate, seconds)?).p99);
        }
    }
    let what = format!("p99 of writes that come at {rate:.0}/s; etcd at the same rate");
    Ok(Row::new(
        "p99",
        what,
        "ms",
        &ours,
        &peer,
        PassCriterion::AtMost(1.0),
    ))
}

pub(super) fn print_stats(id: &str, side: &str, figures: LoadStats) -> LoadStats {
    println!(
        "{id:<9} {side:<8} {:>9.0}/s  p99 {:>7.2} ms  {:>6.1} us of CPU",
        figures.requests_per_second(),
        figures.p99,
        figures.cpu_per_request() * 1e6
    );
    figures
}
