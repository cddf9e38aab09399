//! Tests for the stores and the cache of a node.

mod cache;
mod full_store;
pub(crate) mod http_store;
pub(crate) mod integrity;
mod large_images;
mod local_files;
mod lost_disk_cache;
pub(crate) mod moved_directories;
mod multiple_stores;
mod outages;
mod read_ahead;
mod unused_objects;
