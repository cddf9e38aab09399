//! Ends the retention of soft-deleted images.

use super::Collector;
use crate::StepError;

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
