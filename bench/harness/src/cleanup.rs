//! Finds and removes the images that the harness has created.
//!
//! While a run is in progress, it changes a property of one extra image record, its marker, every few seconds. `clean`
//! watches the markers to tell such runs from killed ones. That works across machines and depends on no clock.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Error, Result, bail, ensure};
use glimpse_client::escape;
use reqwest::Method;
use serde_json::{Value, json};
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{
    population::{ImageFactory, REQUEST_TIMEOUT, RUN_ID_DIGITS, TAG, run_concurrently},
    progress,
    request::Failure,
    target::Target,
};

/// The further tag of a marker.
pub(crate) const MARKER_TAG: &str = "glimpse-bench-running";

/// The property of a marker that changes.
const HEARTBEAT_PROPERTY: &str = "glimpse_bench";

/// Time between two changes of a marker, and the timeout for each.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);

/// A run counts as killed if its marker does not change for this long.
const MAX_SILENCE: Duration = Duration::from_secs(30);

/// An image that the harness has created.
struct OwnImage {
    id: String,
    /// The ID of its project, which is empty on a service without projects.
    owner: String,
    /// The tag of its run.
    run: String,
    heartbeat: Value,
}

impl OwnImage {
    /// Returns `None` unless the record has all `tags` and every sign of the harness. Anyone can set a tag, and a
    /// service may ignore a filter.
    fn from_record(record: &Value, tags: &[&str]) -> Option<Self> {
        let (run, _) = record["name"].as_str()?.rsplit_once('-')?;
        let digits = run.strip_prefix(TAG)?.strip_prefix('-')?;
        let is_run = digits.len() == RUN_ID_DIGITS && digits.bytes().all(|b| b.is_ascii_hexdigit());

        let present = record["tags"].as_array()?;
        let present: Vec<&str> = present.iter().filter_map(Value::as_str).collect();
        let has_tags = present.contains(&TAG)
            && present.contains(&run)
            && tags.iter().all(|tag| present.contains(tag));

        let id = record["id"].as_str()?;
        (is_run && has_tags && record["visibility"] == "private").then(|| Self {
            id: id.to_owned(),
            owner: owner_of(record).to_owned(),
            run: run.to_owned(),
            heartbeat: record[HEARTBEAT_PROPERTY].clone(),
        })
    }
}

fn owner_of(record: &Value) -> &str {
    record["owner"].as_str().unwrap_or_default()
}

/// Creates the marker of a run, and keeps changing it until the returned set is dropped.
pub(crate) async fn mark_run(target: &Arc<Target>, factory: &ImageFactory) -> Result<JoinSet<()>> {
    let created = factory.create_record("running", Some(MARKER_TAG));
    let created = timeout(REQUEST_TIMEOUT, created).await?;
    let path = format!("/v2/images/{}", created.context("creating an image")?);

    let target = Arc::clone(target);
    let mut heartbeat = JoinSet::new();
    heartbeat.spawn(async move {
        let property = format!("/{HEARTBEAT_PROPERTY}");
        let mut has_warned = false;
        for beat in 1..u64::MAX {
            sleep(HEARTBEAT_INTERVAL).await;
            let change = json!([{"op": "add", "path": property, "value": beat.to_string()}]);
            let changed = target.call(Method::PATCH, &path, Some(&change));
            if let Ok(Err(failure)) = timeout(HEARTBEAT_INTERVAL, changed).await
                && !failure.is_retryable
                && !has_warned
            {
                progress::say(&format!(
                    "warning: the run's marker could not be updated ({failure}), so `clean` may not spare this run"
                ));
                has_warned = true;
            }
        }
    });
    Ok(heartbeat)
}

/// The `clean` command: removes the images of the caller's project, except those of runs that are in progress.
pub(crate) async fn clean(target: &Arc<Target>) -> Result<()> {
    // List the images before the markers. A run creates its marker first, so no run in progress is then missed.
    let mut images = list(target, &[TAG], None).await?;
    // An admin's list has the images of all projects.
    let Some(project) = find_own_project(target, &images).await? else {
        println!("0 images removed");
        return Ok(());
    };
    images.retain(|image| image.owner == project);
    let runs: BTreeSet<String> = images.into_iter().map(|image| image.run).collect();
    let in_progress = find_runs_in_progress(target, &project).await?;

    let mut removed = 0;
    let mut is_complete = true;
    for run in &runs {
        if in_progress.contains(run) {
            println!("{run} is in progress; its images stay");
            continue;
        }
        // An image that is protected or in use must not keep those of other runs from being removed.
        match remove(target, &[run.as_str()], Some(project.as_str())).await {
            Ok(count) => removed += count,
            Err(error) => {
                progress::say(&format!("{run}: {error:#}"));
                is_complete = false;
            }
        }
    }
    ensure!(is_complete, "some images are left");
    println!("{removed} images removed");
    Ok(())
}

/// Returns the caller's project, if it owns one of `images`.
async fn find_own_project(target: &Target, images: &[OwnImage]) -> Result<Option<String>> {
    let owners: BTreeSet<&str> = images.iter().map(|image| image.owner.as_str()).collect();
    if owners.is_empty() {
        return Ok(None);
    }

    // Prefer the login, because a killed run may have left no quota for another record.
    if let Some(client) = target.connection.keystone_client() {
        for owner in owners {
            if !client.is_other_project(owner).await.map_err(Error::msg)? {
                return Ok(Some(owner.to_owned()));
            }
        }
        return Ok(None);
    }

    // With a bare token, only a new record shows the project.
    let record = json!({"name": format!("{TAG}-clean"), "visibility": "private"});
    let created = timeout(
        REQUEST_TIMEOUT,
        target.call(Method::POST, "/v2/images", Some(&record)),
    )
    .await?;
    let created = created.context("creating a record to learn the token's project")?;
    let id = created["id"].as_str().context("the new record has no ID")?;
    let path = format!("/v2/images/{}", escape(id));
    let deleted = timeout(REQUEST_TIMEOUT, target.call(Method::DELETE, &path, None)).await?;
    deleted.with_context(|| format!("deleting the record {id}"))?;

    let project = owner_of(&created);
    Ok(owners.contains(project).then(|| project.to_owned()))
}

/// Watches a project's markers, and returns the runs that change or delete theirs.
async fn find_runs_in_progress(target: &Target, project: &str) -> Result<BTreeSet<String>> {
    let mut silent = read_heartbeats(target, project).await?;
    if !silent.is_empty() {
        progress::say(&format!(
            "Waiting up to {} s to see which runs are still in progress.",
            MAX_SILENCE.as_secs()
        ));
    }

    let mut in_progress = BTreeSet::new();
    let end = Instant::now() + MAX_SILENCE;
    while !silent.is_empty() && Instant::now() < end {
        sleep(Duration::from_secs(1)).await;
        let current = read_heartbeats(target, project).await?;
        for (run, heartbeat) in &silent {
            if current.get(run) != Some(heartbeat) {
                in_progress.insert(run.clone());
            }
        }
        silent.retain(|run, _| !in_progress.contains(run));
    }
    Ok(in_progress)
}

async fn read_heartbeats(target: &Target, project: &str) -> Result<BTreeMap<String, Value>> {
    let markers = list(target, &[MARKER_TAG], Some(project))
        .await?
        .into_iter();
    Ok(markers.map(|image| (image.run, image.heartbeat)).collect())
}

/// Counts the images of other runs, up to one page.
pub(crate) async fn count_leftovers(target: &Target) -> Result<usize> {
    Ok(list_page(target, &[TAG], None).await?.0.len())
}

/// Removes the harness's images that [`list`] finds, and returns how many were removed.
pub(crate) async fn remove(
    target: &Arc<Target>,
    tags: &[&str],
    project: Option<&str>,
) -> Result<usize> {
    let mut removed = BTreeSet::<String>::new();
    // List the images again after each pass, because a request of an interrupted run may have created another.
    loop {
        let mut images = list(target, tags, project).await?;
        // A lagging replica may still list an image that was deleted.
        images.retain(|image| !removed.contains(&image.id));
        if images.is_empty() {
            return Ok(removed.len());
        }

        let tried = images.len();
        let bar = progress::step_bar("removing images", tried as u64);
        let outcomes = run_concurrently(images, |image| {
            let target = Arc::clone(target);
            let bar = bar.clone();
            async move {
                let path = format!("/v2/images/{}", escape(&image.id));
                let done =
                    timeout(REQUEST_TIMEOUT, target.call(Method::DELETE, &path, None)).await?;
                bar.inc(1);
                // An image that is already gone counts as removed.
                let failure = done.err().filter(|failure| failure.kind != "status 404");
                anyhow::Ok((image.id, failure))
            }
        });
        let outcomes = outcomes.await?;
        bar.finish_and_clear();

        let mut failures: Vec<Failure> = Vec::new();
        for (id, failure) in outcomes {
            if let Some(failure) = failure {
                failures.push(failure);
            } else {
                removed.insert(id);
            }
        }
        // Give up only if every deletion failed. Otherwise the failed images are listed again and retried.
        if let Some(failure) = failures.first()
            && failures.len() == tried
        {
            bail!("{tried} images could not be removed: {failure}");
        }
    }
}

/// Returns the harness's images that have all `tags`, and belong to `project` if one is given.
async fn list(target: &Target, tags: &[&str], project: Option<&str>) -> Result<Vec<OwnImage>> {
    let mut all = Vec::new();
    let mut after: Option<String> = None;
    loop {
        let (mut images, next) = list_page(target, tags, after.as_deref()).await?;
        if let Some(project) = project {
            images.retain(|image| image.owner == project);
        }
        all.extend(images);
        if next.is_none() || next == after {
            return Ok(all);
        }
        after = next;
    }
}

/// Returns the harness's images on the page that follows the image `after`, and the ID after which the next page begins.
async fn list_page(
    target: &Target,
    tags: &[&str],
    after: Option<&str>,
) -> Result<(Vec<OwnImage>, Option<String>)> {
    let mut path = format!("/v2/images?limit=1000&tag={}", tags.join("&tag="));
    if let Some(id) = after {
        path += &format!("&marker={}", escape(id));
    }
    let page = timeout(REQUEST_TIMEOUT, target.call(Method::GET, &path, None)).await??;

    let records = page["images"].as_array();
    let records = records.context("the response has no image list")?;
    let own = records
        .iter()
        .filter_map(|record| OwnImage::from_record(record, tags));
    let last = if page["next"].is_string() {
        records.last()
    } else {
        None
    };
    let next = last.and_then(|record| record["id"].as_str());
    Ok((own.collect(), next.map(str::to_owned)))
}
