//! The `edge` benchmark suite counts the traffic of many edges that share their caches, over links that are shaped with
//! `tc` (which requires root). The `headline` suite uses its simulated hosts too.
//!
//! All data is random, so it cannot be compressed and has no duplicate chunks. Clients verify every byte.

pub(super) mod client;
pub(super) mod fleet;
pub(super) mod network;
mod nodes;
mod scale;
mod site;

use std::{
    thread::ScopedJoinHandle,
    time::{Duration, Instant},
};

use anyhow::{Result, anyhow, ensure};

use super::{Benchmark, run_selected};
use crate::{Options, row::Row};

const MIB: u64 = 1 << 20;

/// Bandwidth of a site's link in Mbit/s.
const LINK_MBITS: u32 = 100;

/// Timeout for waiting on a condition. Anything slower is considered to hang.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// Runs the `edge` suite and returns its rows.
pub(crate) fn edge(options: &Options) -> Result<Vec<Row>> {
    let all: [Benchmark; _] = [
        (&["site-storm"], site::measure_healthy_site),
        (&["site-cut"], site::measure_link_outage),
        (&["site-kill"], site::measure_edge_kill),
        (&["scale"], scale::run),
    ];
    run_selected(options, &all)
}

/// Runs `work` on a new thread, so that changes to the thread's namespace end with it.
fn on_new_thread<T: Send>(work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    std::thread::scope(|threads| join_thread(threads.spawn(work)))
}

pub(super) fn join_thread<T>(thread: ScopedJoinHandle<'_, Result<T>>) -> Result<T> {
    thread.join().map_err(|_| anyhow!("a thread panicked"))?
}

/// Measures each compared system once per round, and returns the results by system. Every second round runs in reverse
/// order, so that no system always follows the same one.
pub(super) fn measure_interleaved<S, T, const N: usize>(
    options: &Options,
    sides: &[S; N],
    mut measure: impl FnMut(&S) -> Result<T>,
) -> Result<[Vec<T>; N]> {
    let mut all = [const { Vec::new() }; N];
    for round in options.each_round() {
        for turn in 0..N {
            let side = if round % 2 == 0 { turn } else { N - 1 - turn };
            all[side].push(measure(&sides[side])?);
        }
    }
    Ok(all)
}

/// Extracts one value from each round.
fn per_round<T>(rounds: &[T], figure: impl Fn(&T) -> f64) -> Vec<f64> {
    rounds.iter().map(figure).collect()
}

fn wait_until(what: &str, mut is_so: impl FnMut() -> Result<bool>) -> Result<()> {
    let begun = Instant::now();
    while !is_so()? {
        ensure!(begun.elapsed() < WAIT_TIMEOUT, "waited in vain for {what}");
        std::thread::sleep(Duration::from_millis(50));
    }
    Ok(())
}
