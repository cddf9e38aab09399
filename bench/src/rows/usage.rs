//! The `usage` benchmark times `glimpse usage` and `glimpse image list --unused-for` on a large registry of active
//! images, of which some have been used.

use std::{
    collections::BTreeMap,
    path::PathBuf,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use glimpse_model::{image::Location, status::Status};
use glimpse_registry::command::ImageData;
use serde_json::Value;

use crate::{
    Options,
    glimpse::{self, Glimpse},
    process,
    row::{PassCriterion, Row},
};

pub(super) const ROW: &str = "usage";

pub(super) const MAX_SECONDS: f64 = 2.0;
const IMAGE_BYTES: u64 = 1 << 30;
const DATA_DIR: &str = "glimpse-usage";
/// One image in this many has been used.
const IMAGES_PER_USE: usize = 20;

pub(super) fn run(options: &Options, rows: &mut Vec<Row>) -> Result<()> {
    if !options.is_row_selected(ROW) {
        return Ok(());
    }
    let count = options.large_image_count();
    fill_registry(options)?;
    let node = UsageFixture::start(options)?;
    let what = format!("usage right after a start, {count} images");
    rows.push(Row::new(
        ROW,
        what,
        "s",
        &[node.first_usage_seconds],
        &[],
        PassCriterion::Unpaired,
    ));
    let mut measure = |what: &str, time: &dyn Fn() -> Result<f64>| -> Result<()> {
        let times = options
            .each_round()
            .map(|_| time())
            .collect::<Result<Vec<_>>>()?;
        let what = format!("{what} among {count} images, the limit");
        rows.push(Row::new(
            ROW,
            what,
            "s",
            &times,
            &[MAX_SECONDS],
            PassCriterion::Below(MAX_SECONDS),
        ));
        Ok(())
    };
    measure("usage", &|| node.time_usage())?;
    measure("list unused", &|| node.time_unused_list(""))?;
    measure("list unused by last use", &|| {
        node.time_unused_list("--sort last_use:asc")
    })?;
    Ok(())
}

/// A node on the registry that [`fill_registry`] has made, whose newest images have been used.
pub(super) struct UsageFixture {
    options: Options,
    node: Glimpse,
    uses_began: Instant,
    first_usage_seconds: f64,
}

impl UsageFixture {
    pub(super) fn start(options: &Options) -> Result<Self> {
        let data = options.dir.join(DATA_DIR);
        let mut fixture = Self {
            options: options.clone(),
            node: Glimpse::start_with(options, &data, "show_image_direct_url = true\n")?,
            uses_began: Instant::now(),
            first_usage_seconds: 0.0,
        };
        let count = options.large_image_count();
        let (seconds, report) = fixture.time_command("usage -o json")?;
        let report: Value = serde_json::from_str(&report)?;
        ensure!(
            report["used_bytes"] == count as u64 * IMAGE_BYTES,
            "the total is wrong"
        );
        fixture.first_usage_seconds = seconds;
        // A period has whole seconds, and must begin between the node's start and the first use.
        std::thread::sleep(Duration::from_secs(4));
        fixture.uses_began = Instant::now();
        use_newest_images(&fixture.node, count / IMAGES_PER_USE)?;
        Ok(fixture)
    }

    pub(super) fn time_usage(&self) -> Result<f64> {
        let (seconds, report) = self.time_command("usage")?;
        ensure!(report.contains("project-"), "the report names no project");
        Ok(seconds)
    }

    /// Times `image list --unused-for` for the first 1,000 matches, followed by `arguments`.
    pub(super) fn time_unused_list(&self, arguments: &str) -> Result<f64> {
        // The period includes the uses, so the listing has to skip those images.
        let period = self.uses_began.elapsed().as_secs() + 2;
        let line = format!("image list --unused-for {period}s --limit 1000 {arguments}");
        let (seconds, table) = self.time_command(&line)?;
        let listed = table.lines().skip(1).count();
        println!("{line}: {listed} images in {seconds:.2} s");
        ensure!(listed > 0, "the list is empty");
        Ok(seconds)
    }

    /// Runs a command against the node, and returns the seconds taken and the output.
    fn time_command(&self, line: &str) -> Result<(f64, String)> {
        let config = self.options.dir.join(DATA_DIR).with_extension("toml");
        let mut command = glimpse::command(
            &self.options,
            &Vec::from_iter(line.split_whitespace()),
            &config,
        );
        let started = Instant::now();
        let output = process::output(&mut command)?;
        Ok((started.elapsed().as_secs_f64(), output))
    }
}

/// Creates active images in a store that is not configured, so that no worker looks for their data.
/// Returns the data directory.
pub(super) fn fill_registry(options: &Options) -> Result<PathBuf> {
    let count = options.large_image_count();
    let data = super::fresh_data_dir(options, DATA_DIR)?;
    let mut node = Glimpse::start(options, &data)?;
    node.process.stop();
    glimpse::populate_registry(&data, count, |registry, id, i| async move {
        let attributes = glimpse::image_attributes(i, count);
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
    })?;
    Ok(data)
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
