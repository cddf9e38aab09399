//! The `audit-rate` benchmark compares the store auditor of an idle node, without rate limits, with single-threaded
//! `b3sum` on the same files.

use std::{process::Command, time::Instant};

use anyhow::{Result, ensure};

use super::{STORE_AUDITOR, WorkerHandle, stored_path, upload_image};
use crate::{
    Options,
    glimpse::Glimpse,
    process,
    row::{PassCriterion, Row},
    rows::{drop_pages, fresh_data_dir, object_file},
};

const IMAGES: u64 = 2;

pub(super) fn run(options: &Options) -> Result<Vec<Row>> {
    process::install("b3sum", &["b3sum"])?;
    let data = fresh_data_dir(options, "glimpse-audit")?;
    let object = object_file(options)?;
    let node = Glimpse::start(options, &data)?;
    let files = (0..IMAGES).map(|_| Ok(stored_path(&data, &upload_image(&node, &object)?)));
    let files = files.collect::<Result<Vec<_>>>()?;
    let auditor = WorkerHandle(&node, STORE_AUDITOR);
    let bytes = IMAGES * options.object_bytes();
    auditor.remove_rate_limits()?;
    let mut ours = Vec::new();
    let mut peer = Vec::new();
    for _ in 0..options.rounds {
        drop_pages(&files)?;
        let before = auditor.count("/done/bytes")?;
        ours.push(bytes as f64 / 1e9 / auditor.time_pass(|| ())?);
        let read = auditor.count("/done/bytes")? - before;
        ensure!(read == bytes, "a pass has read {read} of {bytes} bytes");

        drop_pages(&files)?;
        let begun = Instant::now();
        process::run(Command::new("b3sum").arg("--num-threads=1").args(&files))?;
        peer.push(bytes as f64 / 1e9 / begun.elapsed().as_secs_f64());
    }
    ensure!(
        auditor.count("/report/found")? == 0,
        "sound copies were found defective"
    );
    drop(node);
    std::fs::remove_dir_all(data)?;
    let what = "audit of stored objects / b3sum, one thread; both from disk";
    Ok(vec![Row::new(
        "audit-rate",
        what,
        "GB/s",
        &ours,
        &peer,
        PassCriterion::AtLeast(0.7),
    )])
}
