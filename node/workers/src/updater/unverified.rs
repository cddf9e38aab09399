//! Finds the images from Glance that are not verified yet, and orders them. The updater reads them before all else,
//! because their ranges must wait until then.

use std::time::Duration;

use glimpse_base::{ImageId, Timestamp};
use glimpse_data::{manifests::is_unverified_glance_image, plane::DataPlane};
use glimpse_model::image::Visibility;
use glimpse_registry::Error;

use super::PAGE;
use crate::framework::pass_schedule::PassSchedule;

/// Pause between searches. They find what a Glance that shares the database has stored since the last one.
const SEARCH_INTERVAL: Duration = Duration::from_secs(3600);

/// Maximum number of images that one search keeps. The rest is left to later searches and to the pass over all images.
const MAX_IMAGES: usize = 4096;

struct Candidate {
    id: ImageId,
    is_public: bool,
    created_at: Timestamp,
}

/// The unverified images that this node has found, and not yet tried.
pub(super) struct UnverifiedImages {
    searches: PassSchedule,
    /// The most urgent image is the last.
    images: Vec<ImageId>,
}

impl UnverifiedImages {
    /// Creates an empty list. With `is_scheduled`, the first search is due at once.
    pub(super) fn new(is_scheduled: bool) -> Self {
        let searches = if is_scheduled {
            PassSchedule::periodic_starting_now(SEARCH_INTERVAL)
        } else {
            PassSchedule::default()
        };
        Self {
            searches,
            images: Vec::new(),
        }
    }

    pub(super) fn request_search(&mut self) {
        self.searches.request_pass();
    }

    /// Examines all records, if a search is due.
    pub(super) async fn search_if_due(&mut self, plane: &DataPlane) -> Result<(), Error> {
        if !self.searches.is_interval_over() {
            return Ok(());
        }

        let mut found = Vec::new();
        let view = plane.registry.read_local();
        for page in view.pages(PAGE) {
            for image in page? {
                if image.is_at_rest() && is_unverified_glance_image(plane, &image) {
                    found.push(Candidate {
                        id: image.id,
                        is_public: image.attributes.visibility == Visibility::Public,
                        created_at: image.created_at,
                    });
                }
            }
            tokio::task::yield_now().await;
        }

        // Uses are known only since the switch from Glance. Without one, public and new images are the likeliest.
        let uses = &plane.data.last_use;
        found.sort_by_cached_key(|image| (uses.find(image.id), image.is_public, image.created_at));
        let best = &found[found.len().saturating_sub(MAX_IMAGES)..];
        self.images = best.iter().map(|image| image.id).collect();
        self.searches.start_pass();
        Ok(())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.images.is_empty()
    }

    /// Removes and returns the image that was used last, or else the one that is most likely to be used.
    pub(super) fn take_next(&mut self, plane: &DataPlane) -> Option<ImageId> {
        // Images may have been used since the search. Among equals, `max_by_key` chooses the last.
        let images = self.images.iter().enumerate();
        let (index, _) = images.max_by_key(|(_, id)| plane.data.last_use.find(**id))?;
        Some(self.images.remove(index))
    }
}
