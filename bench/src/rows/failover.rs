//! The `failover` benchmark kills the leader and measures the time until another node accepts a write.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};

use super::nodes::status;
use crate::{
    Options,
    etcd::Etcd,
    glimpse::Glimpse,
    row::{PassCriterion, Row},
};

/// Failover counts as failed if no write succeeds within this time.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(60);

/// Kills the leaders of Glimpse and etcd alternately, and reports the median and worst failover times.
pub(super) fn run(
    options: &Options,
    nodes: &mut [Glimpse],
    datas: &[std::path::PathBuf],
    etcd: Option<&mut Etcd>,
) -> Result<Vec<Row>> {
    let rounds = if options.quick { 3 } else { 20 };
    let mut ours = Vec::new();
    let mut peer = Vec::new();
    let mut etcd = etcd;
    for _ in 0..rounds {
        let leader = wait_until_caught_up(options, &datas[0])?;
        nodes[leader].process.kill();
        let api = nodes[(leader + 1) % nodes.len()].api;
        ours.push(time_until_write(|| api.create("failover").map(drop))?);
        nodes[leader].respawn(options, &datas[leader])?;
        if let Some(etcd) = &mut etcd {
            let leader = etcd.leader()?;
            etcd.kill(leader);
            peer.push(time_until_write(|| etcd.write((leader + 1) % 3))?);
            etcd.restart_member(leader)?;
        }
    }
    println!("failover  glimpse  {ours:.0?} ms\nfailover  etcd     {peer:.0?} ms");
    let worst =
        |all: &[f64]| -> Vec<f64> { all.iter().copied().reduce(f64::max).into_iter().collect() };
    let what = "until the next write after the leader's kill -9, median of all; etcd";
    Ok(vec![
        Row::new(
            "failover",
            what,
            "ms",
            &ours,
            &peer,
            PassCriterion::AtMost(1.0),
        ),
        Row::new(
            "worst",
            "the same, the worst of all",
            "ms",
            &worst(&ours),
            &worst(&peer),
            PassCriterion::AtMost(1.0),
        ),
    ])
}

/// Retries `write` until it succeeds and returns the milliseconds taken.
fn time_until_write(write: impl Fn() -> Result<()>) -> Result<f64> {
    let begun = Instant::now();
    while begun.elapsed() < FAILOVER_TIMEOUT {
        if write().is_ok() {
            return Ok(begun.elapsed().as_secs_f64() * 1e3);
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    bail!("no write was taken in time")
}

/// Waits until every node is reachable and has caught up with the log, then returns the index of the leader.
fn wait_until_caught_up(options: &Options, data: &Path) -> Result<usize> {
    let begun = Instant::now();
    while begun.elapsed() < FAILOVER_TIMEOUT {
        let told = status(options, data);
        let nodes = told.as_ref().ok().and_then(|told| told["nodes"].as_array());
        let well = |nodes: &Vec<serde_json::Value>| {
            let mut nodes = nodes.iter();
            nodes.all(|node| {
                let heard = node["silent_ms"].as_u64().is_some_and(|ms| ms < 500);
                heard && node["behind"].as_u64().is_some_and(|behind| behind < 10)
            })
        };
        if nodes.is_some_and(well) {
            let told = told?;
            let leader = told["leader"].as_str().context("no leader")?;
            let number = leader.strip_prefix("node-").context("another name")?;
            return Ok(number.parse::<usize>()? - 1);
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    bail!("the nodes do not settle")
}
