//! What the handlers share to read a request, wait for their turn and build a response.

pub(crate) mod body;
pub(crate) mod caller;
pub(crate) mod concurrency;
pub(crate) mod forwarded;
pub(crate) mod gzip;
pub(crate) mod precondition;
pub(crate) mod responses;
pub(crate) mod staleness;
