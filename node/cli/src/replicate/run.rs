//! Implements the `glimpse replicate` subcommands. Images are processed independently and concurrently, and the results
//! are reported at the end.

use std::{collections::BTreeMap, path::Path, pin::pin, process::ExitCode, time::Duration};

use futures_util::{StreamExt as _, stream};
use glimpse_client::{
    replicate::{
        copier::Copier,
        dump::{Dump, Proof},
        endpoint::Endpoint,
        meter::Meter,
        record::Record,
        report::{Line, Outcome},
    },
    transfer::Broken,
};
use glimpse_registry::image::ImageId;
use indicatif::BinaryBytes;
use serde_json::json;
use tokio::time::timeout;

use super::{Form, Pace, Scope, Sites, Uploads};
use crate::{
    output::{Failure, Output, columns, print, print_json, show},
    progress,
};

/// How often the progress bar is updated.
const TICK: Duration = Duration::from_millis(200);

pub(super) async fn size(source: &str, scope: &Scope) -> Result<ExitCode, Failure> {
    let images = chosen(&scope.connect(source).await?, scope).await?;
    let sizes = images
        .iter()
        .filter(|image| image.has_data())
        .filter_map(Record::size);
    let told = json!({"images": images.len(), "bytes": sizes.fold(0, u64::saturating_add)});
    Ok(show(&told, scope.output.output))
}

pub(super) async fn compare(
    sites: &Sites,
    form: &Form,
    scope: &Scope,
) -> Result<ExitCode, Failure> {
    let mut uploads = Uploads::default();
    uploads.pace.dry_run = true;
    let (mut lines, _, others) = between(sites, form, &uploads, 0, scope).await?;
    let extra = others.values().filter(|image| scope.filter.takes(image));
    lines.extend(extra.map(|image| Line::new(image, Outcome::Extra, "")));
    Ok(report(lines, 0, scope, |outcome| outcome != Outcome::Equal))
}

pub(super) async fn livecopy(
    sites: &Sites,
    form: &Form,
    uploads: &Uploads,
    chunks: usize,
    scope: &Scope,
) -> Result<ExitCode, Failure> {
    let (lines, moved, _) = between(sites, form, uploads, chunks, scope).await?;
    Ok(report(lines, moved, scope, is_failure))
}

pub(super) async fn dump(
    source: &str,
    directory: &Path,
    proof: Proof,
    pace: &Pace,
    scope: &Scope,
) -> Result<ExitCode, Failure> {
    let (source, dump) = (scope.connect(source).await?, Dump(directory.to_owned()));
    let images = chosen(&source, scope).await?;
    let claim = (!pace.dry_run).then(|| dump.claim());
    let _claim = claim.transpose().map_err(Broken::cause)?;
    let (meter, manner) = (
        Meter::new(pace.rate.unwrap_or_default()),
        scope.manner(pace),
    );
    let keep = async |image: Record| dump.keep(&source, &image, &meter, manner, proof).await;
    let lines = each(images, Some(&source), &meter, scope, keep).await;
    Ok(report(lines, meter.moved(), scope, is_failure))
}

pub(super) async fn load(
    directory: &Path,
    target: &str,
    form: &Form,
    uploads: &Uploads,
    scope: &Scope,
) -> Result<ExitCode, Failure> {
    let dump = Dump(directory.to_owned());
    let (mut images, mut lines) = dump.list().await.map_err(Broken::cause)?;
    images.retain(|image| scope.filter.takes(image));
    lines.retain(|line| scope.filter.may_take(&line.id));
    let target = scope.connect(target).await?;
    let there = listed(&target, "target", scope).await?;
    let copier = Copier::new(target, form.choices(), &uploads.bounds(0));
    let keep = async |mut image: Record| {
        image.members = image.members.filter(|_| scope.members);
        let there = there.get(&image.id).cloned();
        copier
            .keep(&dump, &image, there, scope.manner(&uploads.pace))
            .await
    };
    lines.extend(each(images, None, &copier.meter, scope, keep).await);
    Ok(report(lines, copier.meter.moved(), scope, is_failure))
}

/// Copies or compares images between two sites. Returns the result for each image, the number of bytes transferred, and
/// the images that exist only on the target.
async fn between(
    sites: &Sites,
    form: &Form,
    uploads: &Uploads,
    chunks: usize,
    scope: &Scope,
) -> Result<(Vec<Line>, u64, BTreeMap<ImageId, Record>), Failure> {
    let source = scope.connect(&sites.source).await?;
    let target = scope.connect(&sites.target).await?;
    let here = listed(&source, "source", scope).await?;
    let there = listed(&target, "target", scope).await?;
    let (there, others): (BTreeMap<_, _>, _) =
        there.into_iter().partition(|(id, _)| here.contains_key(id));
    let images = Vec::from_iter(here.into_values().filter(|image| scope.filter.takes(image)));
    let copier = Copier::new(target, form.choices(), &uploads.bounds(chunks));
    let keep = async |image: Record| {
        let there = there.get(&image.id).cloned();
        copier
            .keep(&source, &image, there, scope.manner(&uploads.pace))
            .await
    };
    let lines = each(images, Some(&source), &copier.meter, scope, keep).await;
    Ok((lines, copier.meter.moved(), others))
}

async fn chosen(source: &Endpoint, scope: &Scope) -> Result<Vec<Record>, String> {
    let all = listed(source, "source", scope).await?;
    Ok(all
        .into_values()
        .filter(|image| scope.filter.takes(image))
        .collect())
}

async fn listed(
    site: &Endpoint,
    role: &str,
    scope: &Scope,
) -> Result<BTreeMap<ImageId, Record>, String> {
    let list = async || site.list(usize::MAX).await;
    scope.patiently(&format!("listing the {role}"), list).await
}

/// Processes the images concurrently, oldest first. With `--members` and a live source, fetches each image's members
/// first.
async fn each(
    mut images: Vec<Record>,
    source: Option<&Endpoint>,
    meter: &Meter,
    scope: &Scope,
    keep: impl AsyncFn(Record) -> Line,
) -> Vec<Line> {
    let unknown = |id: &ImageId| Line {
        id: id.to_string(),
        name: None,
        result: Outcome::Failed,
        detail: "the source has no such image among those that are chosen".to_owned(),
    };
    let mut lines = Vec::from_iter(scope.filter.not_among(&images).map(unknown));
    images.sort_by(|a, b| a.text("created_at").cmp(&b.text("created_at")));
    let one = async |mut image: Record| {
        if !image.is_settled() {
            let detail = format!("it is {} at the source", image.status());
            return Line::new(&image, Outcome::Skipped, detail);
        }
        if let Some(source) = source.filter(|_| scope.members) {
            let subject = format!("the members of image {}", image.id);
            match scope
                .patiently(&subject, async || source.members(&image).await)
                .await
            {
                Ok(members) => image.members = members,
                Err(cause) => return Line::new(&image, Outcome::Failed, cause),
            }
        }
        keep(image).await
    };
    let (bar, all) = (progress::bytes(None), lines.len() + images.len());
    let running = stream::iter(images).map(&one);
    let mut running = pin!(running.buffer_unordered(scope.at_once.get()));
    while lines.len() < all {
        lines.extend(timeout(TICK, running.next()).await.ok().flatten());
        bar.set_position(meter.moved());
        bar.set_message(format!("{} of {all} images", lines.len()));
    }
    bar.finish_and_clear();
    lines
}

fn is_failure(outcome: Outcome) -> bool {
    matches!(outcome, Outcome::Conflict | Outcome::Failed)
}

/// Prints the number of images per outcome, and lists those that were not already equal.
fn report(mut lines: Vec<Line>, moved: u64, scope: &Scope, fails: fn(Outcome) -> bool) -> ExitCode {
    let code = u8::from(lines.iter().any(|line| fails(line.result)));
    let mut counts = BTreeMap::<Outcome, usize>::new();
    for line in &lines {
        *counts.entry(line.result).or_default() += 1;
    }
    lines.retain(|line| line.result != Outcome::Equal);
    lines.sort_by(|a, b| (a.result, &a.id).cmp(&(b.result, &b.id)));
    if scope.output.output == Output::Json {
        return print_json(
            &json!({"counts": counts, "bytes_moved": moved, "images": lines}),
            code,
        );
    }
    if counts.is_empty() {
        return print(b"no images\n", code);
    }
    let word = |outcome: Outcome| format!("{outcome:?}").to_lowercase();
    let row = |line: Line| {
        vec![
            word(line.result),
            line.id,
            line.name.unwrap_or_default(),
            line.detail,
        ]
    };
    let rows = columns(&Vec::from_iter(lines.into_iter().map(row)));
    let counts = counts
        .into_iter()
        .map(|(outcome, count)| format!("{count} {}, ", word(outcome)));
    let text = format!(
        "{rows}{}{} moved\n",
        String::from_iter(counts),
        BinaryBytes(moved)
    );
    print(text.as_bytes(), code)
}
