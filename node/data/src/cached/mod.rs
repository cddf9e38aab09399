//! Tracks, pins and evicts the images in this node's cache. `tracker` holds the per-image statistics, pins and prefetch
//! queue. The other modules save that state, or use it to inspect and change the chunk cache.

pub mod base_indexes;
mod chunk_map;
mod contents;
mod local_copies;
mod pins;
mod saving;
pub(crate) mod tracker;

pub use self::{
    chunk_map::chunk_runs,
    contents::{
        CacheSurvey, CachedImage, evict_images, image_with_data, survey, unreadable_images,
    },
    local_copies::verified_local_images,
    pins::apply_pins,
    saving::{save, save_periodically},
    tracker::{AccessStats, CachedImageTracker, PrefetchFailure},
};
