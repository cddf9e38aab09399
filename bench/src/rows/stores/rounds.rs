//! Records the time and CPU that Glimpse, Glance and each native client need to transfer the same bytes, round by
//! round.

use std::{collections::BTreeMap, time::Instant};

use anyhow::{Context, Result};
use serde::Deserialize;

use crate::{
    process,
    row::{PassCriterion, Row, median},
};

pub(super) const GIB: f64 = (1u64 << 30) as f64;

/// The names under which the results of Glimpse and Glance are recorded. Any other name is a store's native client.
pub(super) const GLIMPSE: &str = "glimpse";
pub(super) const GLANCE: &str = "reference";

#[derive(Clone, Copy, Deserialize)]
pub(super) struct Cost {
    pub(super) seconds: f64,
    /// CPU seconds of the service or the native client, excluding the storage server.
    pub(super) cpu: f64,
}

impl Cost {
    /// Runs `work` and returns its result, with the elapsed time and the CPU time that process `pid` used.
    pub(super) fn measure<T>(pid: u32, work: impl FnOnce() -> Result<T>) -> Result<(T, Self)> {
        // For this process, exclude the children, because they are the servers.
        let used = if pid == std::process::id() {
            process::own_cpu_seconds
        } else {
            process::cpu_seconds
        };
        let before = used(pid);
        let begin = Instant::now();
        let result = work()?;
        let seconds = begin.elapsed().as_secs_f64();
        let cpu = used(pid) - before;
        Ok((result, Self { seconds, cpu }))
    }
}

pub(super) struct TransferRounds {
    id: &'static str,
    bytes: f64,
    sides: BTreeMap<String, Vec<Cost>>,
}

impl TransferRounds {
    pub(super) fn new(id: &'static str, bytes: u64) -> Self {
        Self {
            id,
            bytes: bytes as f64,
            sides: BTreeMap::new(),
        }
    }

    /// Records and prints the cost of one round.
    pub(super) fn add(&mut self, side: &str, cost: Cost) {
        self.print(side, self.rate(&cost), self.cpu_per_gib(&cost));
        self.sides.entry(side.to_owned()).or_default().push(cost);
    }

    pub(super) fn print(&self, side: &str, rate: f64, cpu: f64) {
        let id = self.id;
        println!("{id:<16} {side:<16} {rate:>7.0} MB/s {cpu:>7.3} CPU s/GiB");
    }

    pub(super) fn add_clients(&mut self, costs: BTreeMap<String, Cost>) {
        for (client, cost) in costs {
            self.add(&client, cost);
        }
    }

    pub(super) fn values_per_round(&self, side: &str, figure: impl Fn(&Cost) -> f64) -> Vec<f64> {
        self.sides
            .get(side)
            .into_iter()
            .flatten()
            .map(figure)
            .collect()
    }

    fn rate(&self, cost: &Cost) -> f64 {
        self.bytes / 1e6 / cost.seconds
    }

    pub(super) fn cpu_per_gib(&self, cost: &Cost) -> f64 {
        cost.cpu * GIB / self.bytes
    }

    /// Returns rows that compare Glimpse's throughput with that of the fastest native client and of Glance.
    pub(super) fn throughput_rows(&self, what: &str) -> Result<Vec<Row>> {
        let rates = |side: &str| self.values_per_round(side, |cost| self.rate(cost));
        let middle = |side: &str| median(&rates(side)).unwrap_or(0.0);
        let sides = self.sides.keys().map(String::as_str);
        let clients = sides.filter(|side| ![GLIMPSE, GLANCE].contains(side));
        let best = clients.max_by(|a, b| middle(a).total_cmp(&middle(b)));
        let row = |peer, bar| {
            let what = format!("{what}, {peer}");
            Row::new(
                self.id,
                what,
                "MB/s",
                &rates(GLIMPSE),
                &rates(peer),
                PassCriterion::AtLeast(bar),
            )
        };
        Ok(vec![
            row(best.context("no client ran")?, 0.9),
            row(GLANCE, 2.0),
        ])
    }
}
