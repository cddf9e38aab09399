//! Decides which images are served early, that is before this node has their manifest, so that their first byte comes
//! as soon as from Glance.
//!
//! A whole download follows the pass that computes the manifest (`pass_progress`), and fails before its end if the data
//! is wrong. A range waits for the end of the pass if the record has a hash or names a manifest. Otherwise nothing could
//! show that it is wrong, so it comes straight from the store, bypasses the cache, and starts the pass in the background.

use glimpse_model::image::Image;

use super::{checks::has_new_data, wrong_data};
use crate::plane::DataPlane;

/// Returns whether an image whose manifest this node lacks may be served before its data is verified.
pub(crate) fn may_serve_early(image: &Image, plane: &DataPlane) -> bool {
    qualifies_for_early_serving(image, plane)
        && image.copies().all(|copy| copy.defect().is_none())
        && !wrong_data::is_known(plane, image.id)
}

/// Returns whether the image is served early as long as nothing is known to be wrong with its data.
pub(super) fn qualifies_for_early_serving(image: &Image, plane: &DataPlane) -> bool {
    // Unconnected nodes each compute the manifests that the database lacks. Elsewhere, a manifest that is recorded but
    // missing was lost, which suggests damage.
    (image.manifest.is_none() || plane.is_unconnected()) && !has_new_data(plane, image)
}
