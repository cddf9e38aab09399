//! The `usage` benchmark times `glimpse usage` and `glimpse image list --unused-for` on a large registry of active
//! images, of which some have been used.

use std::{collections::BTreeMap, path::Path, time::Instant};

use anyhow::{Context as _, Result, ensure};
use glimpse_registry::{command::ImageData, image::Location, status::Status};
use serde_json::Value;

use crate::{
    Options,
    glimpse::{self, Glimpse},
    row::{PassCriterion, Row},
};

pub(super) const ROW: &str = "usage";

const MAX_SECONDS: f64 = 2.0;
const IMAGE_BYTES: u64 = 1 << 30;

pub(super) fn run(options: &Options, rows: &mut Vec<Row>) -> Result<()> {
    if !options.is_row_selected(ROW) {
        return Ok(());
    }
    let count = options.large_image_count();
    let data = super::fresh_data_dir(options, "glimpse-usage")?;
    fill_registry(options, &data, count)?;
    let node = Glimpse::start_with(options, &data, "show_image_direct_url = true\n")?;
    let time_command = |line: &str| -> Result<(f64, Value)> {
        let words = Vec::from_iter(line.split(' ').chain(["-o", "json"]));
        let started = Instant::now();
        let output = glimpse::command(options, &words, &data.with_extension("toml")).output()?;
        let seconds = started.elapsed().as_secs_f64();
        ensure!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok((seconds, serde_json::from_slice(&output.stdout)?))
    };
    let (first, report) = time_command("usage")?;
    ensure!(
        report["used_bytes"] == count as u64 * IMAGE_BYTES,
        "the total is wrong"
    );
    let what = format!("usage right after a start, {count} images");
    rows.push(Row::new(
        ROW,
        what,
        "s",
        &[first],
        &[],
        PassCriterion::Unpaired,
    ));

    let uses_began = Instant::now();
    use_newest_images(&node, count / 20)?;
    for (what, order) in [
        ("usage", None),
        ("list 1,000 unused", Some("created_at:desc")),
        ("list 1,000 unused by last use", Some("last_use:asc")),
    ] {
        let mut times = Vec::new();
        for _ in options.each_round() {
            // The period includes the uses, so the listing has to skip those images.
            let period = uses_began.elapsed().as_secs() + 1;
            let line = order.map(|order| {
                format!("image list --unused-for {period}s --limit 1000 --sort {order}")
            });
            let (seconds, result) = time_command(line.as_deref().unwrap_or("usage"))?;
            ensure!(
                result.to_string().contains("project-"),
                "{what}: the result is empty"
            );
            times.push(seconds);
        }
        let what = format!("{what} among {count} images, the limit");
        rows.push(Row::new(
            ROW,
            what,
            "s",
            &times,
            &[MAX_SECONDS],
            PassCriterion::Below(MAX_SECONDS),
        ));
    }
    Ok(())
}

/// Creates active images in a store that is not configured, so that no worker looks for their data.
fn fill_registry(options: &Options, data: &Path, count: usize) -> Result<()> {
    let mut node = Glimpse::start(options, data)?;
    node.process.stop();
    glimpse::populate_registry(data, count, |registry, id, i| async move {
        let attributes = glimpse::image_attributes(i, count, glimpse::OWNERS);
        let image = registry.create_image(id, attributes).await?;
        let location = Location {
            url: format!("rbd://cluster/images/{id}/snap"),
            store: "ceph".to_owned(),
            metadata: BTreeMap::new(),
        };
        let stored = ImageData {
            status: Status::Active,
            size: Some(IMAGE_BYTES),
            locations: vec![location],
            ..ImageData::from_image(&image)
        };
        registry
            .set_data(id, image.version, image.attributes, stored, None)
            .await?;
        Ok(())
    })
}

/// Shows at least `count` images with their locations, which counts as a use.
fn use_newest_images(node: &Glimpse, count: usize) -> Result<()> {
    let mut path = "/v2/images?limit=100".to_owned();
    for _ in 0..count.div_ceil(100) {
        let page = node.api.get(&path)?;
        for image in page["images"].as_array().into_iter().flatten() {
            node.api
                .get(image["self"].as_str().context("an image has no link")?)?;
        }
        path = page["next"].as_str().context("too few images")?.to_owned();
    }
    Ok(())
}
