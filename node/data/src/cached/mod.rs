//! The images in this node's cache. `tracker` holds their state, and the other modules apply it to the cache.

mod contents;
mod local_copies;
mod pins;
mod saving;
pub(crate) mod tracker;

pub use self::{
    contents::{
        CacheSurvey, CachedImage, evict_images, image_with_data, survey, unreadable_images,
    },
    local_copies::verified_local_images,
    pins::apply_pins,
    saving::{save, save_periodically},
    tracker::{AccessStats, CachedImageTracker, PrefetchFailure},
};
