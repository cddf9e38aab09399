//! Finds out which images are in the cache. The status, the console, doctor and the metrics all count from this.

use std::{sync::Arc, time::Duration};

use glimpse_base::ImageId;
use glimpse_protocol::reports::edge::BootSetStatus;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::data::{EdgePlane, Image, boots};

/// A count that takes longer than this is reused for `REUSE_FACTOR` times as long as it took. That bounds the load
/// that an open console puts on an edge with millions of chunks.
const SLOW_COUNT: Duration = Duration::from_millis(100);
const REUSE_FACTOR: u32 = 20;

/// How much of an image is cached. Chunks of zeros are left out, because they are never stored.
pub(crate) struct Coverage {
    pub(crate) image: Arc<Image>,
    pub(crate) cached_chunks: usize,
    pub(crate) data_chunks: usize,
}

impl Coverage {
    /// Looks up each of the image's chunks, which is too slow for the threads that serve requests.
    pub(crate) fn count(plane: &EdgePlane, image: Arc<Image>) -> Self {
        let runs = image.data_chunks();
        let with_data = || runs.chunks().filter(|index| !image.is_zero_chunk(*index));
        Self {
            cached_chunks: plane.count_cached_chunks(&image, with_data()),
            data_chunks: with_data().count(),
            image,
        }
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.cached_chunks == self.data_chunks
    }

    /// Returns true if the reports count the image as cached.
    pub(crate) fn is_cached(&self) -> bool {
        self.cached_chunks > 0 && !self.image.description().is_gone
    }
}

type KnownImages = Arc<[Coverage]>;

/// Counts the cached chunks of all images.
#[derive(Default)]
pub(crate) struct Inventory {
    /// The result of a slow count, and when it expires.
    kept: Mutex<Option<(KnownImages, Instant)>>,
}

impl Inventory {
    /// Returns all images that the edge knows, most recently used first. It blocks.
    pub(crate) fn list(&self, plane: &EdgePlane) -> KnownImages {
        let mut kept = self.kept.lock();
        let began = Instant::now();
        if let Some((list, expiry)) = &*kept
            && began < *expiry
        {
            return Arc::clone(list);
        }

        let images = plane.images.all().into_iter();
        let list: KnownImages = images.map(|image| Coverage::count(plane, image)).collect();
        let took = began.elapsed();
        *kept = (took > SLOW_COUNT).then(|| (Arc::clone(&list), began + took * REUSE_FACTOR));
        list
    }
}

pub(crate) fn count_cached_images(known: &[Coverage]) -> usize {
    known.iter().filter(|coverage| coverage.is_cached()).count()
}

/// Describes the boot sets of the images that still exist.
pub(crate) fn list_boot_sets(plane: &EdgePlane) -> Vec<BootSetStatus> {
    let mut sets = boots::list_boot_sets(plane);
    sets.retain(|set| {
        let id = set.image.parse::<ImageId>().ok();
        let image = id.and_then(|id| plane.images.get_by_id(id));
        image.is_some_and(|image| !image.description().is_gone)
    });
    sets
}
