//! Ends the retention of soft-deleted images.

use glimpse_base::{ImageId, Timestamp};
use glimpse_config::{Problem, ReaperConfig};
use glimpse_data::services::Services;
use glimpse_registry::{Error, moving::IMPORTED_BY};

use super::Collector;
use crate::StepError;

/// Returns true if soft-deleted images must stay, because Glance may have deleted them and `keep_deleted` does not say
/// how long its scrubber would have kept them.
pub(super) fn has_unknown_retention(
    services: &Services,
    config: &ReaperConfig,
) -> Result<bool, Error> {
    if !config.keep_deleted.is_zero() {
        return Ok(false);
    }
    Ok(services.config.registry.is_database()
        || services.registry.read_local().note(IMPORTED_BY)?.is_some())
}

/// Returns a warning if there are soft-deleted images whose data no node will remove.
pub fn unknown_retention_warning(services: &Services) -> Option<Problem> {
    if !has_unknown_retention(services, &services.config.workers.reaper).ok()? {
        return None;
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
    Problem::new("workers.reaper.keep_deleted", message)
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
