//! The `orphan-scan` benchmark measures the time and memory of a search for orphans in a store with a million objects,
//! each owned by an image.

use std::{
    fs,
    path::{Path, PathBuf},
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use glimpse_base::{ImageId, formats::TABLE_FORMAT};
use glimpse_model::image::{Image, UploadId};
use glimpse_registry::{Registry, command::UploadedData};
use serde_json::Value;

use crate::{
    Options,
    glimpse::{self, Glimpse},
    process,
    row::{PassCriterion, Row},
};

pub(super) const ROW: &str = "orphan-scan";

const SCAN_TIMEOUT: Duration = Duration::from_secs(1800);
const MIB: f64 = (1 << 20) as f64;

pub(super) fn run(options: &Options, rows: &mut Vec<Row>) -> Result<()> {
    if !options.is_row_selected(ROW) {
        return Ok(());
    }
    let count = options.large_image_count();
    let data = options
        .dir
        .join(format!("glimpse-objects-{count}-{TABLE_FORMAT}"));
    if !data.with_extension("filled").exists() {
        populate_store(options, &data, count)?;
        fs::write(data.with_extension("filled"), b"")?;
    }
    // Plant one orphan, to verify that the reaper really searches the store.
    let orphan = stored_path(&data, &uuid::Uuid::new_v4().to_string());
    fs::write(&orphan, b"")?;
    let measured = measure(&Glimpse::start(options, &data)?, count);
    fs::remove_file(orphan)?;
    rows.extend(measured?);
    Ok(())
}

/// Measures one scan of the store by the reaper. All of the node's workers must be paused, and they are left paused.
fn measure(node: &Glimpse, count: usize) -> Result<Vec<Row>> {
    let pid = node.process.pid();
    let idle = process::rss(pid);
    let mut most = idle;
    control_worker(node, "reaper", "resume")?;
    let took = time_scan(node, || most = most.max(process::rss(pid)));
    let report = reaper_report(node)?["details"]["searched"]["local"].take();
    control_worker(node, "reaper", "pause")?;
    ensure!(
        report["unknown"] == 1 && report["objects"].as_u64() > Some(count as u64),
        "not all was seen: {report}"
    );
    let more = (most - idle) as f64 / MIB;
    let what = format!("{count} objects and records");
    Ok(vec![
        Row::new(
            ROW,
            format!("{what}: a pass / its bar"),
            "s",
            &[took?],
            &[60.0],
            PassCriterion::AtMost(1.0),
        ),
        Row::new(
            ROW,
            format!("{what}: resident beyond idle / its bar"),
            "MiB",
            &[more],
            &[128.0],
            PassCriterion::AtMost(1.0),
        ),
    ])
}

/// Triggers a pass of the reaper and returns its seconds. Calls `meanwhile` repeatedly while it waits.
fn time_scan(node: &Glimpse, mut meanwhile: impl FnMut()) -> Result<f64> {
    let passes = || {
        reaper_report(node)?["passes"]
            .as_u64()
            .context("the reaper reports no passes")
    };
    let before = passes()?;
    control_worker(node, "reaper", "run")?;

    let begun = Instant::now();
    loop {
        meanwhile();
        if passes()? > before {
            return Ok(begun.elapsed().as_secs_f64());
        }
        ensure!(begun.elapsed() < SCAN_TIMEOUT, "the scan does not end");
        sleep(Duration::from_millis(100));
    }
}

fn reaper_report(node: &Glimpse) -> Result<Value> {
    Ok(node.admin.get("/workers/reaper")?[0]["report"].take())
}

fn control_worker(node: &Glimpse, worker: &str, command: &str) -> Result<()> {
    let path = format!("/workers/{worker}/{command}");
    node.admin.exchange("POST", &path, "", b"").map(drop)
}

/// Returns the path of an image's data in the default store of a node.
fn stored_path(data: &Path, id: &str) -> PathBuf {
    data.join("images").join(id)
}

/// Uploads one empty image, then creates the rest as copies of it directly in the registry and the store.
fn populate_store(options: &Options, data: &Path, count: usize) -> Result<()> {
    println!("filling a registry and a store with {count} images");
    let _ = fs::remove_dir_all(data);
    let mut node = Glimpse::start(options, data)?;
    let empty = data.with_extension("empty");
    fs::write(&empty, b"")?;
    let model = node.api.create("object")?;
    node.api.upload(&model, &empty)?;
    let model: ImageId = model.parse().ok().context("no id")?;

    let workers = node.admin.get("/workers")?;
    for worker in workers.as_array().context("no workers")? {
        if worker["can_pause"] == true {
            let name = worker["name"].as_str().context("a worker has no name")?;
            control_worker(&node, name, "pause")?;
        }
    }
    node.process.stop();
    glimpse::populate_registry(data, count - 1, |registry: Registry, id, _| {
        let file = stored_path(data, &id.to_string());
        async move {
            let model = registry
                .read_local()
                .image(model)?
                .context("the model is gone")?;
            let uploaded = clone_upload(&model, id).context("the model has no data")?;
            let upload = UploadId(u128::from_le_bytes(id.0));
            let store = uploaded.location.store.clone();
            fs::write(file, b"")?;
            registry.create_image(id, model.attributes.clone()).await?;
            registry.begin_upload(id, upload, store, 0, None).await?;
            registry.finish_upload(id, upload, uploaded, None).await?;
            Ok(())
        }
    })
}

fn clone_upload(model: &Image, id: ImageId) -> Option<UploadedData> {
    let mut location = model.locations.first()?.clone();
    location.url = location.url.replace(&model.id.to_string(), &id.to_string());
    Some(UploadedData {
        size: model.size?,
        virtual_size: model.virtual_size,
        checksum: model.checksum.clone()?,
        os_hash_algo: model.os_hash_algo.clone()?,
        os_hash_value: model.os_hash_value.clone()?,
        manifest: model.manifest?,
        location,
    })
}
