//! Implements the `glimpse replicate` subcommands. Images are processed independently and concurrently, and the results
//! are reported at the end.

use std::{collections::BTreeMap, path::Path, pin::pin, process::ExitCode, time::Duration};

use futures_util::{StreamExt as _, stream};
use glimpse_base::ImageId;
use glimpse_client::{
    Client, Record,
    replicate::{
        dump::{Dump, VerifyMode},
        meter::Meter,
        report::{ImageReport, Outcome},
    },
};
use indicatif::BinaryBytes;
use serde_json::json;
use tokio::time::timeout;

use super::{CommonArgs, CopyArgs, RateArgs, Sites, UploadArgs};
use crate::{
    output::{CommandError, CommandResult, Output, format_columns, print, print_json, show},
    progress,
};

/// How often the progress bar is updated.
const TICK: Duration = Duration::from_millis(200);

pub(super) async fn print_total_size(source: &str, common: &CommonArgs) -> CommandResult {
    let images = list_filtered_source_images(&common.connect(source).await?, common).await?;
    let sizes = images
        .iter()
        .filter(|image| image.has_data())
        .filter_map(Record::size);
    let summary = json!({"images": images.len(), "bytes": sizes.fold(0, u64::saturating_add)});
    Ok(show(&summary, common.output.output))
}

pub(super) async fn compare_sites(
    sites: &Sites,
    copy_args: &CopyArgs,
    common: &CommonArgs,
) -> CommandResult {
    let mut uploads = UploadArgs::default();
    uploads.pace.dry_run = true;
    sync_sites(sites, copy_args, &uploads, 0, common, true).await
}

pub(super) async fn dump_images_to_directory(
    source: &str,
    directory: &Path,
    mode: VerifyMode,
    pace: &RateArgs,
    common: &CommonArgs,
) -> CommandResult {
    let source = common.connect(source).await?;
    let dump = Dump(directory.to_owned());
    let images = list_filtered_source_images(&source, common).await?;
    let claim = (!pace.dry_run).then(|| dump.lock());
    let _claim = claim.transpose()?;
    let meter = Meter::new(pace.rate.unwrap_or_default());
    let options = common.run_options(pace);
    let sync = async |image: Record| {
        dump.sync_image(&source, &image, &meter, options, mode)
            .await
    };
    let lines = sync_images_concurrently(images, Some(&source), &meter, common, sync).await;
    Ok(print_report(lines, &meter, common, false))
}

pub(super) async fn load_dump_into_site(
    directory: &Path,
    target: &str,
    copy_args: &CopyArgs,
    uploads: &UploadArgs,
    common: &CommonArgs,
) -> CommandResult {
    let dump = Dump(directory.to_owned());
    let (mut images, mut lines) = dump.list().await?;
    common.filter.check_projects_of_dump(&images)?;
    images.retain(|image| common.filter.matches(image));
    lines.retain(|line| common.filter.allows_image_id(&line.id));
    let target = common.connect(target).await?;
    let ids = Vec::from_iter(images.iter().map(|image| image.id));
    let at_target = list_site_images(&target, "target", Some(&ids), common).await?;
    let copier = uploads.create_copier(target, copy_args, 0).await?;
    let sync = async |mut image: Record| {
        if !common.members {
            image.members = None;
        }
        let existing = at_target.get(&image.id).cloned();
        let options = common.run_options(&uploads.pace);
        copier.sync_image(&dump, &image, existing, options).await
    };
    lines.extend(sync_images_concurrently(images, None, &copier.meter, common, sync).await);
    Ok(print_report(lines, &copier.meter, common, false))
}

/// Copies or compares images between two sites. A comparison also reports the selected images that exist only on the
/// target.
pub(super) async fn sync_sites(
    sites: &Sites,
    copy_args: &CopyArgs,
    uploads: &UploadArgs,
    chunks: usize,
    common: &CommonArgs,
    is_comparison: bool,
) -> CommandResult {
    let source = common.connect(&sites.source).await?;
    let target = common.connect(&sites.target).await?;
    let filter = common.filter.with_project_ids(&source).await?;
    let at_source = list_site_images(&source, "source", filter.ids(), common).await?;

    let selected = at_source.values().filter(|image| filter.matches(image));
    let selected = Vec::from_iter(selected.map(|image| image.id));
    let ids = if is_comparison {
        filter.ids()
    } else {
        Some(selected.as_slice())
    };
    let at_target = list_site_images(&target, "target", ids, common).await?;
    let (at_target, mut others): (BTreeMap<_, _>, _) = at_target
        .into_iter()
        .partition(|(id, _)| at_source.contains_key(id));
    let mut images = Vec::from_iter(at_source.into_values());
    images.retain(|image| selected.binary_search(&image.id).is_ok());
    others.retain(|_, image| filter.matches(image));

    let copier = uploads.create_copier(target, copy_args, chunks).await?;
    let sync = async |image: Record| {
        let existing = at_target.get(&image.id).cloned();
        let options = common.run_options(&uploads.pace);
        copier.sync_image(&source, &image, existing, options).await
    };
    let meter = &copier.meter;
    let mut lines = sync_images_concurrently(images, Some(&source), meter, common, sync).await;
    if is_comparison {
        let report = |image: &Record| ImageReport::new(image, Outcome::Extra, "");
        lines.extend(others.values().map(report));
    }
    Ok(print_report(lines, meter, common, is_comparison))
}

async fn list_filtered_source_images(
    source: &Client,
    common: &CommonArgs,
) -> Result<Vec<Record>, CommandError> {
    let filter = common.filter.with_project_ids(source).await?;
    let mut images = list_site_images(source, "source", filter.ids(), common).await?;
    images.retain(|_, image| filter.matches(image));
    Ok(images.into_values().collect())
}

/// Lists the images with the given IDs, or all images.
async fn list_site_images(
    site: &Client,
    role: &str,
    ids: Option<&[ImageId]>,
    common: &CommonArgs,
) -> Result<BTreeMap<ImageId, Record>, CommandError> {
    let list = async || match ids {
        Some(ids) => site.list_images_by_id(ids).await,
        None => site.list_all_images().await,
    };
    common
        .with_retries(&format!("listing the {role}"), list)
        .await
}

/// Runs `sync` on the images concurrently, oldest first. If `--members` is given and the source is a site
/// rather than a dump, each image's members are fetched from it first.
async fn sync_images_concurrently(
    mut images: Vec<Record>,
    source: Option<&Client>,
    meter: &Meter,
    common: &CommonArgs,
    sync: impl AsyncFn(Record) -> ImageReport,
) -> Vec<ImageReport> {
    let unknown = |id: &ImageId| ImageReport {
        id: id.to_string(),
        name: None,
        result: Outcome::Failed,
        detail: "the source has no such image, or the filters exclude it".to_owned(),
    };
    let mut lines = Vec::from_iter(common.filter.missing_ids(&images).map(unknown));

    images.sort_by(|a, b| a.text("created_at").cmp(&b.text("created_at")));
    let process_image = async |mut image: Record| {
        if !image.is_settled() {
            let detail = format!("it is {} at the source", image.status());
            return ImageReport::new(&image, Outcome::Skipped, detail);
        }
        if let Some(source) = source
            && common.members
        {
            let subject = format!("the members of image {}", image.id);
            match common
                .with_retries(&subject, async || source.image_members(&image).await)
                .await
            {
                Ok(members) => image.members = members,
                Err(cause) => return ImageReport::new(&image, Outcome::Failed, cause.to_string()),
            }
        }
        sync(image).await
    };

    let bar = progress::byte_progress_bar(None);
    let all = lines.len() + images.len();
    let running = stream::iter(images).map(&process_image);
    let mut running = pin!(running.buffer_unordered(common.concurrency.get()));
    while lines.len() < all {
        lines.extend(timeout(TICK, running.next()).await.ok().flatten());
        bar.set_position(meter.transferred());
        bar.set_message(format!("{} of {all} images", lines.len()));
    }
    bar.finish_and_clear();
    lines
}

/// Prints the number of images per outcome, and lists each image that was not already the same on both sides.
/// A comparison fails if anything differs.
fn print_report(
    mut lines: Vec<ImageReport>,
    meter: &Meter,
    common: &CommonArgs,
    is_comparison: bool,
) -> ExitCode {
    let transferred_bytes = meter.transferred();
    let fails = |outcome: Outcome| {
        matches!(outcome, Outcome::Conflict | Outcome::Failed)
            || (is_comparison && outcome != Outcome::Equal)
    };
    let code = u8::from(lines.iter().any(|line| fails(line.result)));
    let mut counts = BTreeMap::<Outcome, usize>::new();
    for line in &lines {
        *counts.entry(line.result).or_default() += 1;
    }
    lines.retain(|line| line.result != Outcome::Equal);
    lines.sort_by(|a, b| (a.result, &a.id).cmp(&(b.result, &b.id)));
    if common.output.output == Output::Json {
        let report = json!({"counts": counts, "bytes_moved": transferred_bytes, "images": lines});
        return print_json(&report, code);
    }
    if counts.is_empty() {
        return print("no images\n", code);
    }
    let word = |outcome: Outcome| format!("{outcome:?}").to_lowercase();
    let row = |line: ImageReport| {
        let name = line.name.unwrap_or_default();
        vec![word(line.result), line.id, name, line.detail]
    };
    let rows = format_columns(&Vec::from_iter(lines.into_iter().map(row)));
    let counts = counts
        .into_iter()
        .map(|(outcome, count)| format!("{count} {}, ", word(outcome)));
    let counts = String::from_iter(counts);
    let transferred_bytes = BinaryBytes(transferred_bytes);
    print(&format!("{rows}{counts}{transferred_bytes} moved\n"), code)
}
