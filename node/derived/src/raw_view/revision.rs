//! Replaces the examinations that were made under earlier rules, at a moment when no consumer can notice.
//!
//! Nova and Cinder read an image's record and its data in several requests, and rely on one format in all of them. An
//! outdated examination therefore stands until all nodes have the present rules, and nobody has used the image under
//! `/raw` for `QUIET_PERIOD`. The next request then examines the image again, before it answers. Until then, the nodes
//! record each use.
//!
//! Release 0.3.0 shows a large disk as qcow2 whatever its examination says. When a node goes back to it, the others
//! therefore make those examinations outdated again.

use std::{sync::Arc, time::Duration};

use axum::body::Body;
use glimpse_base::{
    ImageId,
    concurrency::{jobs::Turn, spawn},
};
use glimpse_data::plane::DataPlane;
use glimpse_model::image::Image;
use glimpse_registry::{Registry, Result, View};
use http_body_util::BodyExt as _;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use super::{
    RawError,
    eligibility::{self, Examination, StoredExamination},
    summary::known_or_new_summary,
};
use crate::records::{EXAMINATIONS, RAW_VIEW_UPGRADE, RAW_VIEW_USES};

/// The number of the rules that decide which images are raw. Raise it, together with [`FIRST_VERSION_WITH_RULES`], when
/// a change can give an examined image another format.
///
/// 0. The rules of 0.3.0.
/// 1. A disk that Nova would refuse as a raw download is not eligible. One with more than 256 tables or above 1 TiB is.
pub(super) const RULES: u32 = 1;

/// The major and minor number of the first version that has [`RULES`].
const FIRST_VERSION_WITH_RULES: (u32, u32) = (0, 4);

/// An operation counts as over once its image has not been used for this long.
const QUIET_PERIOD: Duration = Duration::from_secs(15 * 60);

/// A request this close to the end of the quiet period waits for the end. Another node might not see its use in time,
/// because the write takes a while and their clocks differ.
const LAST_MOMENT: Duration = Duration::from_secs(30);

/// How often the use of one image is recorded at most.
const RECORD_INTERVAL: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Returns the rules for a new examination. All nodes must come to the same result, so it takes those that all have.
///
/// A node that only shares a database cannot know of the others. They agree with it once it has stored its result.
pub(super) fn rules_in_force(plane: &DataPlane, view: &View) -> Result<u32> {
    let is_upgraded =
        plane.cluster.is_none() || view.cluster()?.live().all(|node| has_rules(&node.version));
    Ok(if is_upgraded { RULES } else { RULES - 1 })
}

fn has_rules(version: &str) -> bool {
    let mut numbers = version
        .split('.')
        .map(|number| number.parse::<u32>().unwrap_or(0));
    let (major, minor) = (numbers.next(), numbers.next());
    (major.unwrap_or(0), minor.unwrap_or(0)) >= FIRST_VERSION_WITH_RULES
}

/// Returns the examination on which a consumer's operation can rely. Examines the image first if that is due.
pub async fn examine_for_consumer(
    plane: &Arc<DataPlane>,
    image: &Arc<Image>,
) -> Result<Examination, RawError> {
    let stored = eligibility::stored_or_new_examination(plane, image).await?;
    if !stored.is_outdated() {
        return Ok(stored.into_verdict());
    }

    let left = time_until_revision(plane, &plane.registry.read_local(), image.id)?;
    if let Some(left) = left
        && left <= LAST_MOMENT
    {
        sleep(left).await;
        let job = eligibility::job_on_data(plane, image, eligibility::EXAMINATION_JOB);
        let work = |turn| revise(Arc::clone(plane), Arc::clone(image), turn);

        // The earlier result still serves: the image may have a raw copy although its store is down.
        if let Err(error) = plane.data.jobs.run(job, work).await {
            tracing::info!(image.id = %image.id, %error, "cannot examine an image again");
        }
    }

    // Another node may have revised the examination before this use was recorded, so it is read again afterwards.
    record_use(plane, image).await;
    let known = eligibility::known_examination(&plane.registry.read_local(), image)?;
    Ok(known.unwrap_or_else(|| stored.into_verdict()))
}

/// Returns how much is left of the image's quiet period, or `None` if that has not begun.
fn time_until_revision(plane: &DataPlane, view: &View, image: ImageId) -> Result<Option<Duration>> {
    if rules_in_force(plane, view)? < RULES {
        return Ok(None);
    }
    let last_use = RAW_VIEW_USES.note(image).get(view)?;
    let began = last_use.max(RAW_VIEW_UPGRADE.single().get(view)?);
    let now = plane.registry.shared_clock();
    Ok(began.map(|time| time.plus(QUIET_PERIOD).since(now)))
}

async fn revise(
    plane: Arc<DataPlane>,
    image: Arc<Image>,
    turn: Arc<Turn>,
) -> Result<StoredExamination, RawError> {
    turn.acquire().await;
    let summary = known_or_new_summary(&plane, &image).await?;
    let mut revised = eligibility::judge(&plane, &image, summary, RULES).await?;
    turn.release();

    // Meanwhile, another node may have revised the examination, or has had to answer with the earlier one.
    let view = plane.registry.read().await?;
    if let Some(earlier) = eligibility::stored_examination(&view, &image)? {
        let left = time_until_revision(&plane, &view, image.id)?;
        if !earlier.is_outdated() || left.is_none_or(|left| left > LAST_MOMENT) {
            return Ok(earlier);
        }
        revised.keep_decompression_of(&earlier);
    }
    drop(view);

    eligibility::store_examination(&plane, image.id, &revised).await?;
    RAW_VIEW_USES.note(image.id).remove(&plane.registry).await?;
    Ok(revised)
}

/// Begins the image's quiet period again, if its examination waits for a revision. A failure does not fail the request.
async fn record_use(plane: &DataPlane, image: &Image) {
    if let Err(error) = try_to_record_use(plane, image).await {
        tracing::debug!(image.id = %image.id, %error, "cannot record the use of an image under /raw");
    }
}

async fn try_to_record_use(plane: &DataPlane, image: &Image) -> Result<()> {
    let registry = &plane.registry;
    let (note, now) = (RAW_VIEW_USES.note(image.id), registry.shared_clock());
    let view = registry.read_local();

    // After `glimpse clock reset`, the recorded time can be in the future.
    let recent = now.minus(RECORD_INTERVAL)..=now;
    let is_due = is_outdated(&view, image)
        && rules_in_force(plane, &view)? == RULES
        && !note.get(&view)?.is_some_and(|time| recent.contains(&time));
    drop(view);

    if is_due {
        note.put(registry, &now).await?;
    }
    Ok(())
}

fn is_outdated(view: &View, image: &Image) -> bool {
    eligibility::awaits_revision(view, image).unwrap_or(false)
}

/// Makes a download under `/raw` count as a use of its image for as long as it runs.
pub fn keep_format_during_download(plane: &Arc<DataPlane>, image: &Arc<Image>, body: Body) -> Body {
    if !is_outdated(&plane.registry.read_local(), image) {
        return body;
    }

    let (plane, image) = (Arc::clone(plane), Arc::clone(image));
    let recorder = AbortOnDropHandle::new(spawn(async move {
        loop {
            sleep(POLL_INTERVAL).await;
            record_use(&plane, &image).await;
        }
    }));
    Body::new(body.map_err(move |error| {
        let _held = &recorder;
        error
    }))
}

/// Runs from a node's start. Whenever all nodes have become upgraded, it begins the quiet period of the outdated
/// examinations, so that an image which nobody uses in that time is revised by its first request.
pub async fn follow_versions(plane: Arc<DataPlane>) {
    let mut was_upgraded = false;
    loop {
        match react_to_versions(&plane, was_upgraded).await {
            // Only the members of a cluster learn of a rollback.
            Ok(true) if plane.cluster.is_none() => return,
            Ok(is_upgraded) => was_upgraded = is_upgraded,
            Err(error) => {
                tracing::debug!(%error, "cannot adapt the raw view to the nodes' versions")
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns true if all nodes are upgraded.
async fn react_to_versions(plane: &DataPlane, was_upgraded: bool) -> Result<bool> {
    let registry = &plane.registry;
    if rules_in_force(plane, &registry.read_local())? < RULES {
        roll_back_large_disks(registry).await?;
        return Ok(false);
    }

    if !was_upgraded {
        let all = EXAMINATIONS.by_image(&registry.read_local())?;
        if all.iter().any(|(_, stored)| stored.is_outdated()) {
            let now = registry.shared_clock();
            RAW_VIEW_UPGRADE.single().put(registry, &now).await?;
        }
    }
    Ok(true)
}

/// Makes the large disks qcow2 on all nodes if one runs release 0.3.0. They stay so until their next revision.
async fn roll_back_large_disks(registry: &Registry) -> Result<()> {
    // The local view may be from before the upgrade, and a founder has no version until its first start.
    let view = registry.read().await?;
    let is_old = |version: &str| !version.is_empty() && !has_rules(version);
    if !view.cluster()?.live().any(|node| is_old(&node.version)) {
        return Ok(());
    }
    let quiet_period = RAW_VIEW_UPGRADE.single();
    let has_begun = quiet_period.exists(&view)?;
    let mut large = EXAMINATIONS.by_image(&view)?;
    large.retain(|(_, stored)| stored.rolled_back().is_some());
    drop(view);

    // The next upgrade needs a quiet period of its own.
    if has_begun {
        quiet_period.remove(registry).await?;
    }
    for (image, _) in large {
        let change = |stored: Option<&StoredExamination>| stored?.rolled_back();
        EXAMINATIONS.note(image).update(registry, change).await?;
    }
    Ok(())
}
