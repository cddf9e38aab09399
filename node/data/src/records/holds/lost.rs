//! Stands in for the holds that a registry has lost by going back in time, as after a restore from a backup.
//!
//! A host notices the loss only at its next request, which may be days away. For one `api.hold_ttl` after the loss, every
//! deletion therefore keeps its data as if the image were held, and a host may take its hold again by naming the data.
//! After a restore that applies to every cloud, because a backup cannot show whether hosts have taken holds since. After a
//! database has gone back in time, it applies only if a node has seen a hold that the database lacks.

use std::time::Duration;

use glimpse_model::image::Image;
use glimpse_registry::{
    Registry, Result, View, cluster::unconfirmed_losses, restoring::UNCONFIRMED,
};

use super::Hold;
use crate::records::table::LAST_LOSS;

/// Returns true while a host may still rely on a hold that the registry does not have.
pub fn may_have_lost_holds(registry: &Registry, view: &View, ttl: Duration) -> Result<bool> {
    let last_loss = LAST_LOSS.single().get(view)?;
    Ok(view.note(UNCONFIRMED)?.is_some()
        || !unconfirmed_losses(view)?.is_empty()
        || last_loss.is_some_and(|time| registry.expiry_clock(ttl) < time.plus(ttl)))
}

/// Holds an image that is about to be deleted, if a host's own hold on it may have been lost.
pub async fn hold_before_deletion(registry: &Registry, image: &Image, ttl: Duration) -> Result<()> {
    let is_needed = !ttl.is_zero() && may_have_lost_holds(registry, &registry.read_local(), ttl)?;
    if is_needed && let Some(manifest) = image.manifest {
        let mut hold = Hold::shared(None, image.id, manifest);
        hold.extend(registry, ttl).await?;
    }
    Ok(())
}
