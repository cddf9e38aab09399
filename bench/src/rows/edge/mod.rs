//! The table `edge`: an edge beside other caches and proxies, on loopback and behind links that `tc` shapes (as root).
//!
//! All data is random, so that it cannot be compressed and has no chunk twice. What is bound by a link compares each
//! byte; what is bound by the processor drops the bytes, and compares all of them before and after.

mod boot;
mod client;
mod cut;
mod nbd;
mod network;
mod nodes;
mod overload;
mod site;
mod told;
mod trace;
mod upload;
mod warm;

use std::{
    thread::ScopedJoinHandle,
    time::{Duration, Instant},
};

use anyhow::{Result, anyhow, ensure};
use rustix::thread::{CpuSet, sched_setaffinity};

use crate::{Options, row::Row};

const MIB: u64 = 1 << 20;

/// Megabits a second of a site's link.
const LINK: u32 = 100;

/// The CPU that a server and its clients share where the processor is what is measured, and that of all else.
const NEAR: usize = 0;
const FAR: usize = 1;

/// Nothing that is waited for takes longer, unless it hangs.
const PATIENCE: Duration = Duration::from_secs(120);

/// The table `edge`.
pub(crate) fn edge(options: &Options) -> Result<Vec<Row>> {
    type Run = fn(&Options) -> Result<Vec<Row>>;
    let all: [(&[&str], Run); _] = [
        (&["site-storm"], site::storm),
        (&["site-narrow"], site::narrow),
        (&["site-cut"], site::cut),
        (&["site-kill"], site::kill),
        (&["cold-boot", "set-boot"], boot::run),
        (&["warm"], warm::cached),
        (&["pass"], warm::passed),
        (&["upload"], upload::run),
        (&["nbd"], nbd::run),
        (&["overload"], overload::run),
        (&["cut"], cut::run),
        (&["told"], told::run),
    ];
    for row in &options.row {
        let is_known = all.iter().any(|(ids, _)| ids.contains(&row.as_str()));
        ensure!(is_known, "there is no row {row}");
    }
    let (mut rows, mut failed) = (Vec::new(), Vec::new());
    for (ids, run) in all {
        if let Some(id) = ids.iter().find(|id| options.wants(id)) {
            let begun = Instant::now();
            super::tell(&mut failed, id, run(options).map(|more| rows.extend(more)));
            println!("{id} took {:.0} s", begun.elapsed().as_secs_f64());
        }
    }
    rows.extend(failed.into_iter().map(Row::broken));
    Ok(rows)
}

/// Has that done on one CPU, to which the processes that it starts are tied too.
fn on_cpu<T: Send>(cpu: usize, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    aside(|| {
        let mut only = CpuSet::new();
        only.set(cpu);
        sched_setaffinity(None, &only)?;
        work()
    })
}

/// In a thread of its own, with which ends what it changes of itself.
fn aside<T: Send>(work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    std::thread::scope(|threads| joined(threads.spawn(work)))
}

fn joined<T>(thread: ScopedJoinHandle<'_, Result<T>>) -> Result<T> {
    thread.join().map_err(|_| anyhow!("a thread panicked"))?
}

/// The figures of each side, round by round. Every other round goes backwards, so that none always follows the same.
fn by_turns<S, T, const N: usize>(
    options: &Options,
    sides: &[S; N],
    mut measure: impl FnMut(&S) -> Result<T>,
) -> Result<[Vec<T>; N]> {
    let mut all = [const { Vec::new() }; N];
    for round in 0..options.rounds {
        for turn in 0..N {
            let side = if round % 2 == 0 { turn } else { N - 1 - turn };
            all[side].push(measure(&sides[side])?);
        }
    }
    Ok(all)
}

/// One figure of each round.
fn each<T>(rounds: &[T], figure: impl Fn(&T) -> f64) -> Vec<f64> {
    rounds.iter().map(figure).collect()
}

fn until(what: &str, mut is_so: impl FnMut() -> Result<bool>) -> Result<()> {
    let begun = Instant::now();
    while !is_so()? {
        ensure!(begun.elapsed() < PATIENCE, "waited in vain for {what}");
        std::thread::sleep(Duration::from_millis(50));
    }
    Ok(())
}
