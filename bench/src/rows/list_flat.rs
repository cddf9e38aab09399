//! The `list-flat` benchmark checks that listing a page costs about the same in a large registry as in a small one.

use anyhow::Result;

use crate::{
    Options,
    glimpse::{self, Glimpse},
    load::{self, RequestPattern},
    process,
    row::{PassCriterion, Row},
};

const SMALL_IMAGE_COUNT: usize = 1000;

pub(super) fn run(options: &Options, rows: &mut Vec<Row>) -> Result<()> {
    if !options.is_row_selected("list-flat") {
        return Ok(());
    }
    let few = glimpse::filled_data_dir(options, SMALL_IMAGE_COUNT)?;
    let many = glimpse::filled_data_dir(options, options.large_image_count())?;
    process::pin_to_cpu(std::process::id(), super::PINNED_CPU)?;
    let few = Glimpse::start(options, &few)?;
    let many = Glimpse::start(options, &many)?;
    let first = RequestPattern::Same("/v2/images?limit=25".to_owned());
    let markers = RequestPattern::Paths(random_markers(&many)?);
    let three = RequestPattern::Same(glimpse::THREE_PREDICATES.to_owned());
    let all = glimpse::THREE_PREDICATES.replace("limit=25", "limit=1000");
    let found = many.api.get(&all)?["images"].as_array().map(Vec::len);
    anyhow::ensure!(
        found == Some(glimpse::IMAGES_MATCHING_ALL_FILTERS),
        "the filter finds {found:?} images"
    );
    let mut rates = [const { Vec::new() }; 4];
    for _ in options.each_round() {
        for (rate, (node, ask)) in rates.iter_mut().zip([
            (&few, &first),
            (&many, &first),
            (&many, &markers),
            (&many, &three),
        ]) {
            rate.push(
                load::run_load(node.process.pid(), node.api, 4, options.seconds(), ask)?
                    .requests_per_second(),
            );
        }
    }
    process::pin_to_cpu(std::process::id(), None)?;
    let count = options.large_image_count();
    let [few, first, markers, three] = rates;
    rows.push(Row::new(
        "list-flat",
        format!("first page among {count}, among 1,000"),
        "1/s",
        &first,
        &few,
        PassCriterion::AtLeast(0.7),
    ));
    rows.push(Row::new(
        "list-flat",
        format!("random markers among {count}, first among 1,000"),
        "1/s",
        &markers,
        &few,
        PassCriterion::AtLeast(0.25),
    ));
    rows.push(Row::new(
        "list-flat",
        format!("three predicates among {count}, first among 1,000"),
        "1/s",
        &three,
        &few,
        PassCriterion::AtLeast(0.1),
    ));
    Ok(())
}

/// Returns list queries whose markers are spread over the whole registry. It walks the registry in large pages and
/// picks a random image ID from each.
fn random_markers(node: &Glimpse) -> Result<Vec<String>> {
    let mut paths = Vec::new();
    let mut next = Some("/v2/images?limit=1000".to_owned());
    let mut seed = 88_172_645_463_325_252u64;
    while let Some(path) = next {
        let page = node.api.get(&path)?;
        let images = page["images"]
            .as_array()
            .map(Vec::as_slice)
            .unwrap_or_default();
        seed ^= seed << 13;
        seed ^= seed >> 7;
        seed ^= seed << 17;
        if let Some(id) = images
            .get(usize::try_from(seed % images.len().max(1) as u64)?)
            .and_then(|i| i["id"].as_str())
        {
            paths.push(format!("/v2/images?limit=25&marker={id}"));
        }
        next = page["next"].as_str().map(str::to_owned);
    }
    Ok(paths)
}
