//! The `two-copies` benchmark compares a large upload that streams a second copy to a peer with one that does not. Each
//! side is a cluster of three nodes with their own directories, and only one side is under load at a time.

use std::{
    fs,
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};

use super::nodes::Nodes;
use crate::{
    Options,
    row::{PassCriterion, Row},
};

/// The ID of the row.
pub(super) const ROW: &str = "two-copies";

/// How long the reaper may take to delete the files of an image.
const DELETE_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) fn run(options: &Options) -> Result<Row> {
    let file = super::object_file(options)?;
    let dir = options.dir.join(ROW);
    let start = |copies: usize| {
        let mut side = options.clone();
        side.dir = dir.join(copies.to_string());
        let settings = format!("[log]\naccess = false\n[cluster]\ncopies = {copies}\n");
        Nodes::start(&side, 3, None, &settings)
    };
    let (two, one) = (start(2)?, start(1)?);
    // The first upload may wait for the nodes to report their directories, so it is not counted.
    upload_rate(&two, &file, 2)?;
    upload_rate(&one, &file, 1)?;
    let mut with_two = Vec::new();
    let mut with_one = Vec::new();
    for _ in options.each_round() {
        with_two.push(upload_rate(&two, &file, 2)?);
        with_one.push(upload_rate(&one, &file, 1)?);
    }
    drop((two, one));
    fs::remove_dir_all(dir)?;
    let mib = options.object_bytes() >> 20;
    Ok(Row::new(
        ROW,
        format!("upload of {mib} MiB with two copies, 3 nodes; with one copy"),
        "MB/s",
        &with_two,
        &with_one,
        PassCriterion::AtLeast(0.7),
    ))
}

/// Uploads `file` through the first node and returns the rate in MB/s. Fails unless exactly `copies` nodes have the
/// image when the upload is acknowledged.
fn upload_rate(nodes: &Nodes, file: &Path, copies: usize) -> Result<f64> {
    let api = nodes.all[0].api;
    let id = api.create(ROW)?;
    let size = fs::metadata(file)?.len();
    let begun = Instant::now();
    api.upload(&id, file)?;
    let rate = size as f64 / 1e6 / begun.elapsed().as_secs_f64();
    let count_files = || {
        let paths = nodes
            .data_dirs
            .iter()
            .map(|data| data.join("images").join(&id));
        paths.filter(|path| path.exists()).count()
    };
    let found = count_files();
    ensure!(found == copies, "{found} copies instead of {copies}");
    println!("{ROW} copies = {copies}: {rate:.0} MB/s");

    // Wait for the deletion, so that it does not slow down the next upload.
    api.delete(&id)?;
    let deadline = Instant::now() + DELETE_TIMEOUT;
    while count_files() > 0 {
        ensure!(Instant::now() < deadline, "image {id} was not deleted");
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(rate)
}
