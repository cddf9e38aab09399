//! Finds images that are stored complete on a local disk and therefore count as cached.
//!
//! A local location in the image's record is not enough: a prefetch or downloads must have verified the whole file, and
//! the file must still exist.

use std::{collections::HashSet, future::ready, sync::Arc};

use futures_util::{StreamExt as _, stream};
use glimpse_base::ImageId;
use glimpse_registry::View;

use super::contents::image_with_data;
use crate::{plane::DataPlane, stores::locations::Locations};

/// Number of files checked concurrently.
const MAX_CONCURRENT_CHECKS: usize = 16;

/// Returns the tracked images whose verified local copy still exists. A file counts as missing if the disk does not
/// respond within `cache.fill_timeout`.
pub async fn verified_local_images(
    plane: &DataPlane,
    view: &View,
) -> Result<HashSet<ImageId>, glimpse_registry::Error> {
    let mut checks = Vec::new();
    for (id, stats) in plane.data.cached.accounts() {
        let Some(verified) = stats.near else {
            continue;
        };
        let Some(image) = image_with_data(view, id)? else {
            continue;
        };
        let locations = Locations::of(&image, &plane.stores, &[]);
        // Count the file only if it is still the image's first location, which may have changed since the verification.
        if let Some(location) = locations.near().filter(|location| location.url == verified) {
            let store = Arc::clone(&location.store);
            checks.push(async move {
                let found = store.stat(&verified).await.ok()?;
                (Some(found.size) == image.size).then_some(id)
            });
        }
    }
    let present = stream::iter(checks)
        .buffer_unordered(MAX_CONCURRENT_CHECKS)
        .filter_map(ready)
        .take_until(tokio::time::sleep(plane.config.cache.fill_timeout));
    Ok(present.collect().await)
}
