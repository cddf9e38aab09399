//! The endpoints that describe the service: its health, API versions, stores and import methods.

pub(crate) mod healthcheck;
pub(crate) mod info;
pub(crate) mod versions;
