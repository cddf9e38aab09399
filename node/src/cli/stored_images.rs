//! The part of `glimpse check` that names the images in Glance's database that a node could not serve, and the invalid
//! rows. Both are only warnings, because the other images are no reason to wait.
//!
//! A store that is out of reach and a running import are refusals, so that a deployment tool stops while Glance still
//! serves. They do not prevent a node's start, because by then that would only take the API down.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::{StreamExt as _, stream};
use glimpse_base::{
    Timestamp,
    clock::{Clock as _, SystemClock},
    text::terminal::escape_inline,
};
use glimpse_cli::{client::block_on, output::CommandError, progress::WaitNotice};
use glimpse_config::{Config, Problem, glance::Report};
use glimpse_data::stores::trial::{Obstacle, Trial};
use glimpse_model::{image::Image, status::Status};
use glimpse_registry::View;
use glimpse_workers::reaper::unknown_retention_problem;
use tokio::time::Instant;

use super::take_over;
use crate::migration::ScratchDir;

/// Number of image records that are read at a time.
const PAGE: usize = 1000;

/// Number of images that are tried at the same time.
const CONCURRENT_IMAGES: usize = 16;

/// The time after which no further image is tried.
const TIME_LIMIT: Duration = Duration::from_secs(300);

/// The maximum number of images or rows that are named for one kind of problem.
const MAX_NAMED: usize = 100;

/// The maximum number of running imports that a refusal names.
const MAX_NAMED_IMPORTS: usize = 10;

/// Reads the database, which needs no migration, and tries every image that should have data. Returns the warnings, and
/// adds the refusals to `report`. Changes nothing. Blocks.
pub(super) fn check_stored_images(
    config: &Config,
    report: &mut Report,
) -> Result<Vec<Problem>, CommandError> {
    let database = take_over::database(config)?;
    let _notice = WaitNotice::start("the database and the stores");
    block_on(async {
        let warnings = find_warnings(config, &database, report).await;
        warnings
            .map_err(|cause| CommandError::Failed(take_over::advise_db_sync(&format!("{cause:#}"))))
    })
}

async fn find_warnings(
    config: &Config,
    database: &glimpse_sql::Config,
    report: &mut Report,
) -> anyhow::Result<Vec<Problem>> {
    let scratch = ScratchDir::new(config)?;
    let mut copy = scratch.create_empty_registry_copy()?;
    let invalid_rows = glimpse_sql::read(database, &mut copy, Timestamp::default()).await?;

    refuse_running_imports(config, &copy.view(), report)?;

    let trial = Trial::open(config).await?;
    let mut warnings = try_images(&trial, &copy.view(), report).await?;
    if config.workers.reaper.keep_deleted.is_zero()
        && let Some(image) = copy
            .view()
            .pending_delete_images(Timestamp(u64::MAX), 1)?
            .pop()
    {
        warnings.push(unknown_retention_problem(image.id));
    }
    for row in invalid_rows.iter().take(MAX_NAMED) {
        warnings.push(Problem::new(row.subject.as_str(), row.wrong.as_str()));
    }
    if invalid_rows.len() > MAX_NAMED {
        let message = "more rows are invalid; `glimpse registry check` lists them";
        warnings.push(Problem::new("images", message));
    }
    Ok(warnings)
}

/// Refuses the switch while Glance imports an image. Only the process that began an import can finish it.
fn refuse_running_imports(config: &Config, view: &View, report: &mut Report) -> anyhow::Result<()> {
    let now = Timestamp(0).plus(SystemClock::default().wall());
    let mut running = Vec::new();
    for task in view.open_foreign_tasks()? {
        // A task that Glance abandoned long ago stays open until a node fails it.
        if now.since(task.updated_at) < config.import.lock_timeout
            && let Some(image) = view.image(task.image)?
            && !image.is_deleted()
            && image.locking_task_id() == Some(task.id)
            && running.len() < MAX_NAMED_IMPORTS
        {
            running.push(image.id.to_string());
        }
    }

    if !running.is_empty() {
        let why = format!(
            "Glance is importing {}, and a node cannot finish Glance's imports: try again when they have ended",
            running.join(", ")
        );
        report.refuse_unless_accepted("imports", &why);
    }
    Ok(())
}

async fn try_images(
    trial: &Trial,
    view: &View,
    report: &mut Report,
) -> anyhow::Result<Vec<Problem>> {
    let deadline = Instant::now() + TIME_LIMIT;
    let mut found = BTreeMap::<Obstacle, (Vec<Problem>, usize)>::new();
    let mut untried = 0_usize;
    for page in view.pages(PAGE) {
        let mut images: Vec<Arc<Image>> = page?;
        images.retain(|image| matches!(image.status, Status::Active | Status::Deactivated));
        untried += images.len();

        let in_time = images.iter().take_while(|_| Instant::now() < deadline);
        let mut results = stream::iter(in_time)
            .map(|image| async move { (image.id, trial.try_image(image).await) })
            .buffer_unordered(CONCURRENT_IMAGES);
        while let Some((id, result)) = results.next().await {
            untried -= 1;
            let Some((obstacle, causes)) = result else {
                continue;
            };
            let (named, unnamed) = found.entry(obstacle).or_default();
            if named.len() < MAX_NAMED {
                named.push(Problem::new(
                    format!("image/{id}"),
                    describe(obstacle, &causes),
                ));
            } else {
                *unnamed += 1;
            }
        }
    }

    // A store that holds nothing yet may lack its bucket, which is no reason to stop.
    if found.contains_key(&Obstacle::Unreadable) {
        for (name, cause) in trial.failing_stores() {
            let why =
                format!("cannot be reached from here, and some images cannot be served: {cause}");
            report.refuse_unless_accepted(&format!("[{name}]"), &escape_inline(&why));
        }
    }

    let mut warnings = Vec::new();
    for (obstacle, (mut named, unnamed)) in found {
        named.sort_by(|one, other| one.key.cmp(&other.key));
        warnings.append(&mut named);
        if unnamed > 0 {
            let message = format!("each of {unnamed} more {}", obstacle.describe());
            warnings.push(Problem::new("images", message));
        }
    }
    if untried > 0 {
        let message =
            format!("{untried} were not tried, because the check took over {TIME_LIMIT:?}");
        warnings.push(Problem::new("images", message));
    }
    Ok(warnings)
}

fn describe(obstacle: Obstacle, causes: &[String]) -> String {
    if causes.is_empty() {
        obstacle.describe().to_owned()
    } else {
        format!("{}: {}", obstacle.describe(), causes.join("; "))
    }
}
