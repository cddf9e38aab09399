//! Fails the imports that Glance began and did not finish, for example because it was stopped at the switch.
//!
//! Only the process that began such an import can finish it, so its image would stay `importing` forever. A Glance that
//! is still working on it notices that it has lost the image's lock, and gives up.

use std::time::Duration;

use glimpse_registry::{Error, Registry};

const MESSAGE: &str = "Glance abandoned the import.";

/// Fails each task of Glance that still locks its image, and has been idle for longer than Glance respects any lock.
pub(crate) async fn fail_abandoned_imports(
    registry: &Registry,
    lock_timeout: Duration,
) -> Result<(), Error> {
    // The timeout is doubled for a task that has not started.
    let longest_lock = lock_timeout.saturating_mul(2);
    let now = registry.expiry_clock(longest_lock);

    let mut abandoned = Vec::new();
    let view = registry.read_from_primary().await?;
    for task in view.open_foreign_tasks()? {
        // A change of a deleted image would restart its retention.
        if now.since(task.updated_at) >= longest_lock
            && let Some(image) = view.image(task.image)?
            && !image.is_deleted()
            && image.locking_task_id() == Some(task.id)
        {
            abandoned.push(task);
        }
    }
    drop(view);

    for task in abandoned {
        match registry.fail_foreign_task(task.id, MESSAGE).await {
            Ok(_) => {
                tracing::warn!(task.id = %task.id, image.id = %task.image, "failed an import that Glance has abandoned");
            }
            // Glance or another node has ended the task since.
            Err(Error::Rejected(_)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
