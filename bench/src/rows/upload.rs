//! The `upload` benchmark compares the upload of one large image with Glance.

use std::time::Instant;

use anyhow::Result;

use crate::{
    Options,
    api::Api,
    glance::Glance,
    glimpse::Glimpse,
    process,
    row::{PassCriterion, Row},
};

pub(super) fn run(
    options: &Options,
    ours: &Glimpse,
    reference: Option<&Glance>,
    rows: &mut Vec<Row>,
) -> Result<()> {
    if !options.is_row_selected("upload") {
        return Ok(());
    }
    let file = super::object_file(options)?;
    let mib = options.object_bytes() as f64 / 1e6;
    let gib = options.object_bytes() as f64 / f64::from(1u32 << 30);
    let once = |pid: u32, api: Api| -> Result<(f64, f64)> {
        let id = api.create("upload")?;
        let cpu = process::cpu_seconds(pid);
        let begin = Instant::now();
        api.upload(&id, &file)?;
        let seconds = begin.elapsed().as_secs_f64();
        let cpu = process::cpu_seconds(pid) - cpu;
        api.delete(&id)?;
        Ok((mib / seconds, cpu / gib))
    };
    let mut we = Vec::new();
    let mut they = Vec::new();
    for _ in options.each_round() {
        we.push(once(ours.process.pid(), ours.api)?);
        if let Some(peer) = reference {
            they.push(once(peer.process.pid(), peer.api)?);
        }
    }
    let rate = |v: &[(f64, f64)]| v.iter().map(|x| x.0).collect::<Vec<_>>();
    let cpu = |v: &[(f64, f64)]| v.iter().map(|x| x.1).collect::<Vec<_>>();
    rows.push(Row::new(
        "upload",
        "large upload, reference",
        "MB/s",
        &rate(&we),
        &rate(&they),
        PassCriterion::AtLeast(3.0),
    ));
    rows.push(Row::new(
        "upload",
        "large upload, server CPU, reference",
        "s/GiB",
        &cpu(&we),
        &cpu(&they),
        PassCriterion::Informational,
    ));
    Ok(())
}
