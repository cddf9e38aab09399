//! `quiet`: what clients feel of the workers. Requests come at half of the node's peak, whatever it does, while all
//! workers are paused, and while each is told to run again and again: within its default bounds, and without any.
//!
//! The node is alone and sound: the workers read and compare, and have nothing to heal.

use std::time::Duration;

use anyhow::{Result, anyhow, ensure};

use super::{STORE_AUDITOR, Worker, pausable, until, uploaded};
use crate::{
    Options,
    glimpse::Glimpse,
    load::{self, Ask},
    row::{Bar, Row},
    rows::{IMAGES, fresh, object},
};

const CONNECTIONS: usize = 32;
const RANGE: u64 = 64 << 10;
/// Of the object, from its start: what the memory tier holds.
const READ: u64 = 128 << 20;
const RUN_EVERY: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, PartialEq)]
enum Workers {
    Paused,
    Bounded,
    Unbounded,
}

pub(super) fn run(options: &Options) -> Result<Vec<Row>> {
    let data = fresh(options, "glimpse-quiet")?;
    let node = Glimpse::start_with(options, &data, "[log]\naccess = false\n")?;
    let path = format!("/v2/images/{}/file", uploaded(&node, &object(options)?)?);
    let records = (0..IMAGES).map(|_| Ok(format!("/v2/images/{}", node.api.create("record")?)));
    let shows = Ask::Paths(records.collect::<Result<_>>()?);
    let ranges = Ask::Ranges {
        path,
        len: RANGE,
        size: READ,
    };
    let (names, server) = (pausable(&node)?, [(node.process.pid(), node.api)]);
    let (mut rows, auditor) = (Vec::new(), Worker(&node, STORE_AUDITOR));
    for (kind, ask) in [("ranges", ranges), ("shows", shows)] {
        set(&node, &names, Workers::Paused)?;
        let peak = || load::spread(&server, CONNECTIONS, options.seconds(), &ask);
        // The first fills the cache.
        let rate = peak().and_then(|_| peak())?.requests_per_second() / 2.0;
        let mut p99 = [const { Vec::new() }; 3];
        for _ in 0..options.rounds {
            let all = [Workers::Paused, Workers::Bounded, Workers::Unbounded];
            for (workers, p99) in all.into_iter().zip(&mut p99) {
                set(&node, &names, workers)?;
                let before = auditor.count("/done/bytes")?;
                let load = || load::paced(&server, CONNECTIONS, rate, options.seconds(), &ask);
                p99.push(driven(&node, &names, load)?.p99);
                let has_worked = auditor.count("/done/bytes")? > before;
                ensure!(
                    has_worked == (workers != Workers::Paused),
                    "the auditor did not do as told"
                );
            }
        }
        let [paused, bounded, unbounded] = p99;
        for (how, busy, bar) in [
            ("busy", bounded, Bar::AtMost(1.15)),
            ("unbounded", unbounded, Bar::Shown),
        ] {
            let what = format!("p99 of {kind} at {rate:.0}/s: workers {how} / paused");
            rows.push(Row::new("quiet", what, "ms", &busy, &paused, bar));
        }
    }
    drop(node);
    std::fs::remove_dir_all(data)?;
    Ok(rows)
}

/// Returns when the auditor, whose steps are the longest, has heeded it.
fn set(node: &Glimpse, names: &[String], workers: Workers) -> Result<()> {
    for name in names {
        let worker = Worker(node, name);
        worker.order(if workers == Workers::Paused {
            "pause"
        } else {
            "resume"
        })?;
        worker.bound(if workers == Workers::Unbounded {
            "0"
        } else {
            ""
        })?;
    }
    let is_heeded = || {
        let is_paused = Worker(node, STORE_AUDITOR).status()?["activity"] == "paused";
        Ok(is_paused == (workers == Workers::Paused))
    };
    until("the auditor to heed its order", is_heeded).map(drop)
}

/// Has all of them run again and again for as long as `load` takes. Paused ones are asked as often, and refuse.
fn driven<T: Send>(
    node: &Glimpse,
    names: &[String],
    load: impl FnOnce() -> Result<T> + Send,
) -> Result<T> {
    std::thread::scope(|threads| {
        let load = threads.spawn(load);
        while !load.is_finished() {
            for name in names {
                drop(Worker(node, name).order("run"));
            }
            std::thread::sleep(RUN_EVERY);
        }
        load.join().map_err(|_| anyhow!("the load has panicked"))?
    })
}
