//! The Image API v2: one file per resource, each parse → authorize → call → render.
//!
//! `layers` takes a request in, `router` says which resource it asks for, the resource's file
//! answers or fails with an [`error::ApiError`], and `layers` renders, names and logs the answer.

pub(crate) mod access;
mod actions;
pub(crate) mod attribute;
mod authorize;
mod body;
mod cache;
mod cache_status;
mod caller;
pub(crate) mod chunks;
pub(crate) mod cors;
pub mod create_rate;
mod deleted;
pub(crate) mod delivery;
pub mod error;
pub(crate) mod framing;
mod gzip;
pub(crate) mod healthcheck;
pub(crate) mod image_data;
mod image_view;
mod images;
mod import;
mod info;
pub(crate) mod layers;
pub(crate) mod list_query;
mod locations;
mod members;
pub mod memory;
mod metadefs;
mod namer;
mod new_image;
mod openapi;
mod patch;
mod placement;
mod precondition;
pub mod properties;
pub(crate) mod protection;
pub(crate) mod remote_image;
mod resumable;
mod router;
mod schema_check;
mod schemas;
mod stage_host;
mod staleness;
mod tags;
mod task_view;
mod tasks;
pub(crate) mod timestamp;
mod versions;

pub use layers::Api as ImageApi;

#[cfg(test)]
mod operations;
#[cfg(test)]
mod tests;
