//! The Image API v2. Each resource has its own module, whose handlers parse the request, authorize it, perform the
//! operation and render the result.
//!
//! `layers` receives a request, finds its row in `routes`, and has `router` call the row's handler. The handler
//! returns a response or an [`ApiError`]. `layers` then renders any error, adds the request ID and
//! logs the request.

mod authorize;
mod cache;
mod concurrency;
mod create_rate;
pub(crate) mod discovery;
mod error;
mod gzip;
mod images;
pub(crate) mod layers;
pub mod memory;
mod metadefs;
pub mod metrics;
mod openapi;
mod raw_view;
mod request;
mod resource;
mod responses;
mod router;
mod routes;
mod schemas;
mod shares;
pub mod state;
mod tasks;
pub mod transfer;

pub use discovery::healthcheck::can_serve;
pub use error::ApiError;
pub use metadefs::create_namespace_command;

/// The result of a handler or of one of its steps.
type ApiResult<T = axum::response::Response> = Result<T, ApiError>;

#[cfg(test)]
mod operations;
#[cfg(test)]
mod tests;
