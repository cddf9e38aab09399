//! Retains the data of a location that a client removes from an image, for `workers.reaper.keep_deleted`.
//!
//! The data waits in the deletion queue, where the replicator can still repair the image from it. That queue also has
//! the copies that workers discard, which must not wait. So a client's removal leaves a record with its time, and the
//! reaper skips the image's data in that store while the record exists.

use glimpse_base::{ImageId, Timestamp};
use glimpse_model::image::{Image, Location, PendingDelete};
use glimpse_registry::{Registry, Result, View, note::Note};

use super::table::REMOVED_LOCATIONS;
use crate::plane::DataPlane;

fn note(image: ImageId, store: &str) -> Note<Timestamp> {
    REMOVED_LOCATIONS.note(format!("{image}/{store}"))
}

/// Retains the image's locations that are not in `remaining`. Call it before the write that removes them, because the
/// reaper acts on that write at once.
pub async fn retain(plane: &DataPlane, image: &Image, remaining: &[Location]) -> Result<()> {
    if plane.config.workers.reaper.keep_deleted.is_zero() {
        return Ok(());
    }
    for location in &image.locations {
        if remaining.iter().all(|kept| kept.url != location.url) {
            let record = note(image.id, &location.store);
            let now = plane.registry.shared_clock();
            record.put(&plane.registry, &now).await?;
        }
    }
    Ok(())
}

/// Returns true if the reaper must not delete this entry of its queue yet.
pub fn is_retained(view: &View, pending: &PendingDelete) -> Result<bool> {
    note(pending.image_id, &pending.location.store).exists(view)
}

/// Ends the retention of the image's data in a store, because a new copy there needs the object's name. The reaper
/// still verifies another copy before it deletes the data.
pub async fn release(registry: &Registry, image: ImageId, store: &str) -> Result<()> {
    let record = note(image, store);
    let exists = record.exists(&registry.read_local())?;
    if exists {
        record.remove(registry).await?;
    }
    Ok(())
}
