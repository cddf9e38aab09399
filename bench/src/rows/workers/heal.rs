//! The `heal` benchmark measures automatic repair in a cluster of three nodes, each with its own storage, that keeps
//! two copies of every image.
//!
//! First, one copy of each image is deleted. The time from the start of a scan until all are repaired is compared with
//! the minimum that the rate limit allows. The recheck delay is one second.
//!
//! Then a node is destroyed. The time until the other nodes have two copies of everything again is compared with the
//! guarantee in `docs/reference/guarantees.md`.

use std::{fs, io::Read as _, path::PathBuf};

use anyhow::{Context, Result, ensure};

use super::{WorkerHandle, stored_path, upload_image, wait_until};
use crate::{
    Options,
    row::{PassCriterion, Row},
    rows::nodes::Nodes,
};

const REPLICATOR: &str = "replicator";
const SCANNER: &str = "store-scanner";
const NODES: usize = 3;
const SIZE: usize = 16 << 20;
/// Repair rate limit of the whole cluster, in bytes per second. The limit applies per node, so each node gets an equal
/// share.
const RATE: usize = 200_000_000;

/// The part of the guaranteed repair time that is spent waiting, in seconds. In keys of `[workers]`, it is 1.25 ×
/// `node_down_timeout` + 2 × `singleton_lease` + 2 × `reaper.interval` + 4 × `replicator.poll`.
const WAIT_SECONDS: f64 = 1.25 * 16.0 + 2.0 * 16.0 + 2.0 + 4.0;

const SETTINGS: &str = "[cache]\nsize = \"64MiB\"\nmemory = \"64MiB\"\n[log]\naccess = false
[[placement]]\nstore = \"local\"\ncopies = 2
[cluster]\nmin_copies = 1
[workers]
node_down_timeout = \"16s\"
singleton_lease = \"16s\"
[workers.store_auditor]\nrecheck_delay = \"1s\"\ncheckpoint_interval = \"1s\"\n";

pub(super) fn run(options: &Options) -> Result<Vec<Row>> {
    let count = if options.quick { 24 } else { 500 };
    let mut nodes = Nodes::start(options, NODES, None, SETTINGS)?;
    let (ids, healed) = lose_copies(options, &nodes, count)?;
    let refilled = lose_node(&mut nodes, &ids)?;
    drop(nodes);
    fs::remove_dir_all(options.dir.join("cluster"))?;
    Ok(vec![healed, refilled])
}

fn lose_copies(options: &Options, nodes: &Nodes, count: usize) -> Result<(Vec<String>, Row)> {
    let everywhere = |name| nodes.all.iter().map(move |node| WorkerHandle(node, name));
    let sum = |name, figure| {
        everywhere(name)
            .map(|worker| worker.count(figure))
            .sum::<Result<u64>>()
    };
    let replicator = WorkerHandle(&nodes.all[0], REPLICATOR);
    wait_until("all nodes to take settings", || {
        Ok(replicator.send_command("set?rate=0").is_ok())
    })?;
    let ids = upload(options, nodes, count)?;
    let is_whole = || ids.iter().all(|id| copy_paths(nodes, id).len() == 2);
    wait_until("the second copies", || {
        Ok(is_whole() && sum(REPLICATOR, "/report/backlog")? == 0)
    })?;

    replicator.send_command(&format!("set?rate={}", RATE / NODES))?;
    for (number, id) in ids.iter().enumerate() {
        fs::remove_file(
            copy_paths(nodes, id)
                .get(number % 2)
                .context("a copy is gone")?,
        )?;
    }
    let before = sum(REPLICATOR, "/report/healed")?;
    everywhere(SCANNER).try_for_each(|scanner| scanner.send_command("run"))?;
    let took = wait_until("all to be whole", || {
        Ok(sum(REPLICATOR, "/report/healed")? >= before + count as u64 && is_whole())
    })?;
    for id in &ids {
        let both = copy_paths(nodes, id).into_iter().map(fs::read);
        let both = both.collect::<Result<Vec<_>, _>>()?;
        ensure!(both.first() == both.last(), "the copies of {id} differ");
    }
    let floor = (count * SIZE) as f64 / RATE as f64;
    let what = format!("{count} lost copies of 16 MiB, 3 nodes / their bytes at 200 MB/s");
    let row = Row::new(
        "heal",
        what,
        "s",
        &[took],
        &[floor],
        PassCriterion::AtMost(1.3),
    );
    Ok((ids, row))
}

/// Destroys the first node, which is the leader, and measures the time until every image has two copies again.
fn lose_node(nodes: &mut Nodes, ids: &[String]) -> Result<Row> {
    nodes.all[0].process.kill();
    fs::remove_dir_all(&nodes.data_dirs[0])?;
    let lacks = |data: &PathBuf| {
        ids.iter()
            .filter(|id| !stored_path(data, id).exists())
            .count()
    };
    let most = nodes.data_dirs[1..].iter().map(lacks).max().unwrap_or(0);
    let took = wait_until("all to be there twice", || {
        Ok(nodes.data_dirs[1..].iter().all(|data| lacks(data) == 0))
    })?;
    let promised = WAIT_SECONDS + 4.0 * (most * SIZE) as f64 / (RATE / NODES) as f64;
    let what = "a node is destroyed: until all is there twice / T + U".to_owned();
    Ok(Row::new(
        "heal",
        what,
        "s",
        &[took],
        &[promised],
        PassCriterion::AtMost(1.0),
    ))
}

/// Uploads `count` images, through each node in turn. No two images share a chunk, so caching cannot help.
fn upload(options: &Options, nodes: &Nodes, count: usize) -> Result<Vec<String>> {
    let mut bytes = vec![0; SIZE];
    let file = options.dir.join("cluster").join("upload");
    fs::File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    let image = |number: usize| {
        for chunk in bytes.chunks_mut(1 << 20) {
            chunk[..size_of::<usize>()].copy_from_slice(&number.to_le_bytes());
        }
        fs::write(&file, &bytes)?;
        upload_image(&nodes.all[number % NODES], &file)
    };
    (0..count).map(image).collect()
}

fn copy_paths(nodes: &Nodes, id: &str) -> Vec<PathBuf> {
    let files = nodes.data_dirs.iter().map(|data| stored_path(data, id));
    files.filter(|file| file.exists()).collect()
}
