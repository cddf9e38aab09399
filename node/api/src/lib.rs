//! The Image API v2. Each resource has its own module, whose handlers parse the request, authorize it, perform the
//! operation and render the result.
//!
//! `layers` receives a request, `resource` identifies what its path names, and `router` calls the handler. The handler
//! returns a response or an [`glimpse_http::error::ApiError`]. `layers` then renders any error, adds the request ID and
//! logs the request.

mod actions;
mod authorize;
mod body;
mod cache;
mod cache_status;
mod caller;
pub(crate) mod chunks;
mod compat;
mod concurrency;
pub mod create_rate;
mod deleted;
mod forwarded;
mod gzip;
pub(crate) mod healthcheck;
pub mod image_data;
mod image_view;
mod images;
mod import;
mod info;
pub(crate) mod layers;
mod locations;
mod members;
pub mod memory;
mod metadefs;
mod namer;
mod new_image;
mod openapi;
mod patch;
mod placement;
pub mod precondition;
pub(crate) mod protection;
mod resource;
mod responses;
mod resumable;
mod router;
mod schema_check;
mod schemas;
mod service;
mod stage_host;
mod staleness;
pub mod state;
mod tags;
mod task_view;
mod tasks;
mod versions;

pub use service::Api as ImageApi;

#[cfg(test)]
mod operations;
#[cfg(test)]
mod tests;
