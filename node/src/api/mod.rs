//! The Image API v2. Each resource has its own module, whose handlers parse the request, authorize it, perform the
//! operation and render the result.
//!
//! `layers` receives a request and `router` identifies its resource. The handler returns a response or an
//! [`error::ApiError`]. `layers` then renders any error, adds the request ID and logs the request.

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
pub mod state;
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
