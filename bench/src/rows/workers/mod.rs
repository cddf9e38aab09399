//! The table `workers`: what background work takes from clients, and how fast it is where there are none.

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

/// Nothing here takes longer, unless it hangs.
const PATIENCE: Duration = Duration::from_secs(1800);

/// The table `workers`.
pub(crate) fn workers(options: &Options) -> Result<Vec<Row>> {
    type Run = fn(&Options) -> Result<Vec<Row>>;
    let all: [(&str, Run); _] = [
        ("quiet", quiet::run),
        ("audit-rate", audit_rate::run),
        ("heal", heal::run),
        ("list-1m", listing::run),
        ("livecopy", livecopy::between_nodes),
        ("livecopy-ref", livecopy::from_reference),
    ];
    let (mut rows, mut failed) = (Vec::new(), Vec::new());
    for (id, run) in all.into_iter().filter(|(id, _)| options.wants(id)) {
        super::tell(&mut failed, id, run(options).map(|more| rows.extend(more)));
    }
    rows.extend(failed.into_iter().map(Row::broken));
    Ok(rows)
}

/// A worker of a node, as its operator has it.
#[derive(Clone, Copy)]
struct Worker<'a>(&'a Glimpse, &'a str);

impl Worker<'_> {
    fn order(self, order: &str) -> Result<()> {
        let path = format!("/workers/{}/{order}", self.1);
        self.0.admin.exchange("POST", &path, "", b"").map(drop)
    }

    fn status(self) -> Result<Value> {
        Ok(self.0.admin.get(&format!("/workers/{}", self.1))?[0].take())
    }

    /// A figure of its status, as `/report/passes`.
    fn count(self, pointer: &str) -> Result<u64> {
        let count = self.status()?.pointer(pointer).and_then(Value::as_u64);
        count.with_context(|| format!("{} tells no {pointer}", self.1))
    }

    /// Lifts the bounds that it has.
    fn unbind(self) -> Result<()> {
        for bound in ["rate", "items_per_second"] {
            if !self.status()?["pace"][bound].is_null() {
                self.order(&format!("set?{bound}=0"))?;
            }
        }
        Ok(())
    }

    /// Has it do a pass, and calls `meanwhile` again and again. The seconds that it took.
    fn pass(self, mut meanwhile: impl FnMut()) -> Result<f64> {
        let before = self.count("/report/passes")?;
        self.order("run")?;
        until("a pass", || {
            meanwhile();
            Ok(self.count("/report/passes")? > before)
        })
    }
}

/// The names of those that can be paused.
fn pausable(node: &Glimpse) -> Result<Vec<String>> {
    let all = node.admin.get("/workers")?;
    let all = all.as_array().context("no workers")?.iter();
    let those = all.filter(|worker| worker["can_pause"] == true);
    Ok(those
        .filter_map(|worker| Some(worker["name"].as_str()?.to_owned()))
        .collect())
}

/// The seconds until something is so.
fn until(what: &str, mut is_so: impl FnMut() -> Result<bool>) -> Result<f64> {
    let begun = Instant::now();
    while !is_so()? {
        ensure!(begun.elapsed() < PATIENCE, "waited in vain for {what}");
        // Short beside what is measured, and no load.
        std::thread::sleep(
            (begun.elapsed() / 100).clamp(Duration::from_millis(5), Duration::from_millis(100)),
        );
    }
    Ok(begun.elapsed().as_secs_f64())
}

/// Where the default store of a node has an image.
fn stored(data: &Path, id: &str) -> PathBuf {
    data.join("images").join(id)
}

/// A new image of that file.
fn uploaded(node: &Glimpse, file: &Path) -> Result<String> {
    let id = node.api.create("object")?;
    node.api.upload(&id, file)?;
    Ok(id)
}
