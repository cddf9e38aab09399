//! Asks Ceph which images have clones. A volume or a server's disk that is a clone uses its image for as long as it
//! exists, without any request to a node.

use std::{cell::Cell, sync::Arc, time::Duration};

use futures_util::{StreamExt as _, stream};
use glimpse_data::{plane::DataPlane, stores::named::NamedStore};
use glimpse_model::image::Image;
use tokio::{runtime::Handle, time::timeout};

use crate::raw_view::copies::copies_of;

/// Number of images that are examined at once. It leaves some of a store's threads to other calls.
const MAX_CONCURRENT_QUERIES: usize = 6;

/// After one query has taken this long, no further ones are sent for the same list.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns for each image whether it has clones, or `None` if that is unknown. Blocks, and must run on one of the
/// runtime's threads for blocking work.
pub fn find_clones(plane: &DataPlane, images: &[Arc<Image>]) -> Vec<Option<bool>> {
    let has_timed_out = Cell::new(false);
    let queries = stream::iter(images).map(|image| has_clones(plane, image, &has_timed_out));
    Handle::current().block_on(queries.buffered(MAX_CONCURRENT_QUERIES).collect())
}

/// Keeps only the images that are known to have no clones. Blocks like [`find_clones`].
pub fn retain_without_clones(plane: &DataPlane, images: &mut Vec<Arc<Image>>) {
    let mut answers = find_clones(plane, images).into_iter();
    images.retain(|_| answers.next().flatten() == Some(false));
}

async fn has_clones(plane: &DataPlane, image: &Image, has_timed_out: &Cell<bool>) -> Option<bool> {
    let mut answers = Vec::new();
    for location in &image.locations {
        if location.url.starts_with("rbd://") {
            let named = plane.stores.for_location(image.id, location);
            answers.push(ask_store(named.as_deref(), &location.url, has_timed_out).await);
        }
    }

    // The clones of a qcow2 image are those of its raw copies, even of one that was discarded.
    let raw_copies = copies_of(&plane.registry.read_local(), image).ok()?;
    for copy in &raw_copies {
        answers.push(ask_store(copy.store(&plane.stores), &copy.url, has_timed_out).await);
    }

    if answers.contains(&Some(true)) {
        return Some(true);
    }
    (!answers.contains(&None)).then_some(false)
}

/// Asks whether one RBD image has clones. `named` is `None` if it is in a cluster for which this node has no store.
async fn ask_store(
    named: Option<&NamedStore>,
    url: &str,
    has_timed_out: &Cell<bool>,
) -> Option<bool> {
    let named = named.filter(|named| named.store.capabilities().clones)?;
    if has_timed_out.get() || named.health.check().is_err() {
        return None;
    }

    let Ok(answer) = timeout(QUERY_TIMEOUT, named.store.has_clones(url)).await else {
        has_timed_out.set(true);
        return None;
    };
    answer.ok()
}
