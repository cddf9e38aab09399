//! The `memory` benchmark: the resident memory of a node with a large registry, after all images have been listed.

use anyhow::Result;

use crate::{
    Options,
    api::Api,
    glimpse::{self, Glimpse},
    process,
    row::{PassCriterion, Row},
};

pub(super) fn run(options: &Options, reference: &[f64], rows: &mut Vec<Row>) -> Result<()> {
    if !options.is_row_selected("memory") {
        return Ok(());
    }
    let many = Glimpse::start(
        options,
        &glimpse::filled_data_dir(options, options.large_image_count())?,
    )?;
    let ours = after_listing(many.api, many.process.pid(), options.large_image_count())?;
    rows.push(Row::new(
        "memory",
        format!(
            "RssAnon with {} images, reference with 1,000",
            options.large_image_count()
        ),
        "MB",
        &ours,
        reference,
        PassCriterion::AtMost(0.5),
    ));
    Ok(())
}

/// Lists all images three times and returns the anonymous resident memory, in MB, after each pass.
pub(super) fn after_listing(api: Api, pid: u32, expected: usize) -> Result<Vec<f64>> {
    let mut samples = Vec::new();
    for _ in 0..3 {
        let listed = list_all_pages(api)?;
        anyhow::ensure!(listed >= expected, "the listing gave {listed} images");
        samples.push(process::rss_anon(pid) as f64 / 1e6);
    }
    Ok(samples)
}

fn list_all_pages(api: Api) -> Result<usize> {
    let mut path = "/v2/images?limit=1000".to_owned();
    let mut count = 0;
    loop {
        let page = api.get(&path)?;
        count += page["images"].as_array().map_or(0, Vec::len);
        match page["next"].as_str() {
            Some(next) => path = next.to_owned(),
            None => return Ok(count),
        }
    }
}
