//! Remembers the images for which a location has returned wrong data, so that no node serves them early again (`early`).
//!
//! The finding is the internal record `wrong-data/IMAGE`, which stays until the image is deleted. It only makes requests
//! wait for verified data, so it does no harm after a repair.

use glimpse_base::ImageId;
use glimpse_model::image::Image;
use glimpse_registry::{
    Error, Registry,
    note::{Flag, Note},
};

use super::early::qualifies_for_early_serving;
use crate::plane::DataPlane;

const PREFIX: &str = "wrong-data/";

fn finding(image: ImageId) -> Note<Flag> {
    Note::new(format!("{PREFIX}{image}"))
}

/// Returns whether any node has found wrong data of the image. A finding that cannot be read counts as one.
pub(super) fn is_known(plane: &DataPlane, image: ImageId) -> bool {
    plane.data.manifests.rebuilds.rejected.contains_key(&image)
        || plane
            .registry
            .has_note(finding(image).key())
            .unwrap_or(true)
}

/// Records that a location of the image has wrong data.
pub(super) async fn record(plane: &DataPlane, image: &Image) {
    // This node must know at once, and even if the registry takes no writes.
    plane.data.manifests.rebuilds.rejected.insert(image.id, ());

    let (registry, note) = (&plane.registry, finding(image.id));
    let is_recorded = registry.has_note(note.key()).unwrap_or(false);
    if is_recorded || !qualifies_for_early_serving(image, plane) {
        return;
    }
    if let Err(error) = note.set(registry, true).await {
        tracing::warn!(image.id = %image.id, %error, "cannot tell the other nodes that an image has wrong data");
    }
}

/// Examines up to `limit` findings, and removes those whose image has been deleted.
pub async fn remove_obsolete(registry: &Registry, limit: usize) -> Result<(), Error> {
    let findings = registry.read_local().notes_under(PREFIX, limit)?;
    for (image, _) in findings {
        let Ok(image) = image.parse::<ImageId>() else {
            continue;
        };
        if registry.image_local(image)?.is_none() {
            finding(image).remove(registry).await?;
        }
    }
    Ok(())
}
