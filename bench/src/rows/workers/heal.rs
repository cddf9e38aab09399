//! `heal`: three nodes with their own disks and two copies of each image, of which one is lost. The time from the start
//! of a scan until all are whole, beside what the bound on the rate allows. Second looks come after a second.

use std::{fs, io::Read as _, path::PathBuf};

use anyhow::{Context, Result, ensure};

use super::{Worker, stored, until, uploaded};
use crate::{
    Options,
    row::{Bar, Row},
    rows::nodes::Nodes,
};

const REPLICATOR: &str = "replicator";
const SCANNER: &str = "store-scanner";
const NODES: usize = 3;
const SIZE: usize = 16 << 20;
/// Bytes in a second of the whole cluster. A bound is that of a node, so each gets its share.
const RATE: usize = 200_000_000;

const SETTINGS: &str = "[cache]\nsize = \"64MiB\"\nmemory = \"64MiB\"\n[log]\naccess = false
[[placement]]\nstore = \"local\"\ncopies = 2
[workers.store_auditor]\nsecond_look = \"1s\"\ncheckpoint_interval = \"1s\"\n";

pub(super) fn run(options: &Options) -> Result<Vec<Row>> {
    let count = if options.quick { 24 } else { 500 };
    let nodes = Nodes::start(options, NODES, None, SETTINGS)?;
    let everywhere = |name| nodes.all.iter().map(move |node| Worker(node, name));
    let sum = |name, figure| {
        everywhere(name)
            .map(|worker| worker.count(figure))
            .sum::<Result<u64>>()
    };
    let replicator = Worker(&nodes.all[0], REPLICATOR);
    until("all nodes to take settings", || {
        Ok(replicator.order("set?rate=0").is_ok())
    })?;
    let ids = upload(options, &nodes, count)?;
    let is_whole = || ids.iter().all(|id| copies(&nodes, id).len() == 2);
    until("the second copies", || {
        Ok(is_whole() && sum(REPLICATOR, "/report/backlog")? == 0)
    })?;

    replicator.order(&format!("set?rate={}", RATE / NODES))?;
    for (number, id) in ids.iter().enumerate() {
        fs::remove_file(
            copies(&nodes, id)
                .get(number % 2)
                .context("a copy is gone")?,
        )?;
    }
    let before = sum(REPLICATOR, "/report/healed")?;
    everywhere(SCANNER).try_for_each(|scanner| scanner.order("run"))?;
    let took = until("all to be whole", || {
        Ok(sum(REPLICATOR, "/report/healed")? >= before + count as u64 && is_whole())
    })?;
    for id in &ids {
        let both = copies(&nodes, id).into_iter().map(fs::read);
        let both = both.collect::<Result<Vec<_>, _>>()?;
        ensure!(both.first() == both.last(), "the copies of {id} differ");
    }
    drop(nodes);
    fs::remove_dir_all(options.dir.join("cluster"))?;
    let floor = (count * SIZE) as f64 / RATE as f64;
    let what = format!("{count} lost copies of 16 MiB, 3 nodes / their bytes at 200 MB/s");
    Ok(vec![Row::new(
        "heal",
        what,
        "s",
        &[took],
        &[floor],
        Bar::AtMost(1.3),
    )])
}

/// So many images, through each node in turn. No two share a chunk, so that no cache helps.
fn upload(options: &Options, nodes: &Nodes, count: usize) -> Result<Vec<String>> {
    let (mut bytes, file) = (vec![0; SIZE], options.dir.join("cluster").join("upload"));
    fs::File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    let image = |number: usize| {
        for chunk in bytes.chunks_mut(1 << 20) {
            chunk[..size_of::<usize>()].copy_from_slice(&number.to_le_bytes());
        }
        fs::write(&file, &bytes)?;
        uploaded(&nodes.all[number % NODES], &file)
    };
    (0..count).map(image).collect()
}

fn copies(nodes: &Nodes, id: &str) -> Vec<PathBuf> {
    let places = nodes.datas.iter().map(|data| stored(data, id));
    places.filter(|file| file.exists()).collect()
}
