//! Remembers the images for which a location has returned wrong data, so that no node serves them early again (`early`).
//!
//! The finding is the internal record `wrong-data/IMAGE`, which stays until the image is deleted. It only makes requests
//! wait for verified data, so it does no harm after a repair.

use glimpse_base::ImageId;
use glimpse_model::image::Image;

use super::early::qualifies_for_early_serving;
use crate::{plane::DataPlane, records::table::WRONG_DATA};

/// Returns whether any node has found wrong data of the image. A finding that cannot be read counts as one.
pub(super) fn is_known(plane: &DataPlane, image: ImageId) -> bool {
    plane.data.manifests.rejected.contains_key(&image)
        || plane
            .registry
            .has_note(WRONG_DATA.note(image).key())
            .unwrap_or(true)
}

/// Records that a location of the image has wrong data.
pub(super) async fn record(plane: &DataPlane, image: &Image) {
    // This node must know at once, and even if the registry takes no writes.
    plane.data.manifests.rejected.insert(image.id, ());

    let (registry, note) = (&plane.registry, WRONG_DATA.note(image.id));
    let is_recorded = registry.has_note(note.key()).unwrap_or(false);
    if is_recorded || !qualifies_for_early_serving(image, plane) {
        return;
    }
    if let Err(error) = note.set(registry, true).await {
        tracing::warn!(image.id = %image.id, %error, "cannot tell the other nodes that an image has wrong data");
    }
}
