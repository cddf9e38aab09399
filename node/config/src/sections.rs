//! The configuration sections, with their keys and defaults.

pub(crate) mod api;
pub(crate) mod auth;
pub(crate) mod cache;
pub mod cluster;
pub(crate) mod edge;
pub(crate) mod import;
pub(crate) mod key_manager;
pub(crate) mod keystone;
pub(crate) mod limits;
pub(crate) mod limits_keystone;
pub(crate) mod listener;
pub(crate) mod maintenance;
pub(crate) mod nbd;
pub(crate) mod node;
pub(crate) mod notifications;
pub(crate) mod nova;
pub(crate) mod outbound;
pub(crate) mod placement;
pub mod rbd;
pub(crate) mod registry;
pub(crate) mod remote;
pub mod s3;
pub(crate) mod sites;
pub mod store;
pub mod swift;
pub(crate) mod temp_urls;
pub(crate) mod tracing;
pub(crate) mod uri_filter;
pub(crate) mod workers;

/// Returns the default of a limit that grows with the machine. This crate's tests generate the reference, which must be
/// the same on every machine, so they get the value for a small one.
fn default_for_cores(limit: usize) -> usize {
    if cfg!(test) {
        limit
    } else {
        glimpse_base::concurrency::scale_with_cores(limit)
    }
}
