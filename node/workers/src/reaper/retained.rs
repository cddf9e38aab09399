//! Ends the retention of soft-deleted images.

use std::time::Duration;

use glimpse_base::{ImageId, Timestamp};
use glimpse_config::{Problem, ReaperConfig, glance::RETENTION_KEY};
use glimpse_data::services::Services;
use glimpse_registry::{Error, moving::IMPORTED_BY};

use super::Collector;
use crate::StepError;

/// How long a deleted image can outlast `scrub_time` if a scrubber runs daily, with a margin.
const MAX_SCRUBBER_DELAY: Duration = Duration::from_secs(2 * 86_400);

/// Returns true if soft-deleted images must stay, because Glance may have deleted them and `keep_deleted` does not say
/// how long its scrubber would have kept them.
pub(super) fn has_unknown_retention(
    services: &Services,
    config: &ReaperConfig,
) -> Result<bool, Error> {
    if !config.keep_deleted.is_zero() {
        return is_scrub_time_unenforced(services, config.keep_deleted);
    }
    Ok(services.config.registry.is_database()
        || services.registry.read_local().note(IMPORTED_BY)?.is_some())
}

/// Returns true if `period` comes from Glance's files, and an image has long outlasted it. No scrubber runs then, and
/// the operator may be relying on images that Glance has never removed.
fn is_scrub_time_unenforced(services: &Services, period: Duration) -> Result<bool, Error> {
    let report = services.config.glance.as_ref();
    if report.is_none_or(|report| report.has_own_retention) {
        return Ok(false);
    }

    let registry = &services.registry;
    let age = period.saturating_add(MAX_SCRUBBER_DELAY);
    let until = registry.clock().minus(age);
    let overdue = registry.read_local().pending_delete_images(until, 1)?;
    Ok(!overdue.is_empty())
}

/// Returns a warning if there are soft-deleted images whose data no node will remove.
pub fn unknown_retention_warning(services: &Services) -> Option<Problem> {
    let config = &services.config.workers.reaper;
    if !has_unknown_retention(services, config).ok()? {
        return None;
    }
    if !config.keep_deleted.is_zero() {
        let message = "is not set, and Glance's scrub_time has not been enforced, so nodes keep the data of all images in \
                       pending_delete; check `glimpse image deleted`, and then set this key in [glimpse]";
        return Some(Problem::new(RETENTION_KEY, message));
    }

    let view = services.registry.read_local();
    let image = view
        .pending_delete_images(Timestamp(u64::MAX), 1)
        .ok()?
        .pop()?;
    Some(unknown_retention_problem(image.id))
}

/// Returns the warning of [`unknown_retention_warning`], with `example` as one of the images.
pub fn unknown_retention_problem(example: ImageId) -> Problem {
    let message = format!(
        "is 0s, so nodes never remove the data of images in pending_delete, such as {example}; unless glance-scrubber \
         does that, set this key to a period such as 30d"
    );
    Problem::new(RETENTION_KEY, message)
}

impl Collector {
    /// Permanently deletes the images whose retention period has ended. Returns false if it had to stop before the last.
    /// Restoring an image changes its version, which makes a concurrent deletion fail.
    pub(crate) async fn purge_retained(&mut self) -> Result<bool, StepError> {
        let registry = &self.storage.registry;
        let keep = self.config.keep_deleted;
        let until = registry.expiry_clock(keep).minus(keep);
        loop {
            let due = registry.read_local();
            let due = due.pending_delete_images(until, self.config.batch)?;
            // Delete nothing while a node has a torn write in its Raft log. The lost write may have restored one of
            // these images.
            if !due.is_empty() && self.storage.any_node_has_torn_write().await? {
                return Ok(true);
            }

            for image in &due {
                if !self.may_remove_more() {
                    return Ok(false);
                }
                self.step_removals += 1;
                match registry.delete_image(image.id, Some(image.version)).await {
                    Ok(()) => {
                        tracing::info!(
                            image.id = %image.id,
                            "permanently deleted an image at the end of its retention period"
                        )
                    }
                    Err(glimpse_registry::Error::Rejected(_)) => {}
                    Err(error) => return Err(error.into()),
                }
            }
            if due.len() < self.config.batch {
                return Ok(true);
            }
        }
    }
}
