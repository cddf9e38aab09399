//! The `workers` benchmark suite measures how much background work slows down clients, and how fast it runs when there
//! are no clients.

mod audit_rate;
mod heal;
mod listing;
mod livecopy;
mod quiet;

use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::{Options, glimpse::Glimpse, row::Row};

const STORE_AUDITOR: &str = "store-auditor";

/// Timeout for waiting on a condition. Anything slower is considered to hang.
const WAIT_TIMEOUT: Duration = Duration::from_secs(1800);

/// Runs the `workers` suite and returns its rows.
pub(crate) fn workers(options: &Options) -> Result<Vec<Row>> {
    type Run = fn(&Options) -> Result<Vec<Row>>;
    let all: [(&str, Run); _] = [
        ("quiet", quiet::run),
        ("audit-rate", audit_rate::run),
        ("heal", heal::run),
        ("list-1m", listing::run),
        ("livecopy", livecopy::between_nodes),
        ("livecopy-ref", livecopy::from_glance),
    ];
    options.check_rows(&all.map(|(id, _)| id))?;
    let mut rows = Vec::new();
    let mut failed = Vec::new();
    for (id, run) in all
        .into_iter()
        .filter(|(id, _)| options.is_row_selected(id))
    {
        super::finish_benchmark(
            options,
            &mut failed,
            id,
            run(options).map(|more| rows.extend(more)),
        );
    }
    rows.extend(failed.into_iter().map(Row::from_error));
    Ok(rows)
}

/// A handle that controls one background worker of a node through the admin API.
#[derive(Clone, Copy)]
struct WorkerHandle<'a>(&'a Glimpse, &'a str);

impl WorkerHandle<'_> {
    fn send_command(self, order: &str) -> Result<()> {
        let path = format!("/workers/{}/{order}", self.1);
        self.0.admin.exchange("POST", &path, "", b"").map(drop)
    }

    fn status(self) -> Result<Value> {
        Ok(self.0.admin.get(&format!("/workers/{}", self.1))?[0].take())
    }

    /// Reads a number from the worker's status by JSON pointer, such as `/report/passes`.
    fn count(self, pointer: &str) -> Result<u64> {
        let count = self.status()?.pointer(pointer).and_then(Value::as_u64);
        count.with_context(|| format!("{} tells no {pointer}", self.1))
    }

    /// Removes the worker's rate limits.
    fn remove_rate_limits(self) -> Result<()> {
        for bound in ["rate", "items_per_second"] {
            if !self.status()?["pace"][bound].is_null() {
                self.send_command(&format!("set?{bound}=0"))?;
            }
        }
        Ok(())
    }

    /// Triggers one full pass of the worker and returns the seconds it takes. Calls `meanwhile` repeatedly while it
    /// waits.
    fn time_pass(self, mut meanwhile: impl FnMut()) -> Result<f64> {
        let before = self.count("/report/passes")?;
        self.send_command("run")?;
        wait_until("a pass", || {
            meanwhile();
            Ok(self.count("/report/passes")? > before)
        })
    }
}

/// Returns the names of the node's workers that can be paused.
fn pausable_workers(node: &Glimpse) -> Result<Vec<String>> {
    let all = node.admin.get("/workers")?;
    let all = all.as_array().context("no workers")?.iter();
    let those = all.filter(|worker| worker["can_pause"] == true);
    Ok(those
        .filter_map(|worker| Some(worker["name"].as_str()?.to_owned()))
        .collect())
}

/// Polls until `is_so` returns true, and returns the seconds taken.
fn wait_until(what: &str, mut is_so: impl FnMut() -> Result<bool>) -> Result<f64> {
    let begun = Instant::now();
    while !is_so()? {
        ensure!(begun.elapsed() < WAIT_TIMEOUT, "waited in vain for {what}");
        // Keep the interval small relative to the measured time, but long enough to add no load.
        std::thread::sleep(
            (begun.elapsed() / 100).clamp(Duration::from_millis(5), Duration::from_millis(100)),
        );
    }
    Ok(begun.elapsed().as_secs_f64())
}

/// Returns the path of an image's data in the default store of a node.
fn stored_path(data: &Path, id: &str) -> PathBuf {
    data.join("images").join(id)
}

/// Creates an image, uploads `file` to it and returns its ID.
fn upload_image(node: &Glimpse, file: &Path) -> Result<String> {
    let id = node.api.create("object")?;
    node.api.upload(&id, file)?;
    Ok(id)
}
