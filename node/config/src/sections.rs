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
pub(crate) mod registry;
pub(crate) mod remote;
pub(crate) mod sites;
pub(crate) mod store;
pub(crate) mod temp_urls;
pub(crate) mod tracing;
pub(crate) mod uri_filter;
pub(crate) mod workers;
