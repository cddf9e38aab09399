//! Reads the parts of a request that many handlers need: the caller, the JSON body and the general headers.

pub(crate) mod body;
pub(crate) mod caller;
pub(crate) mod forwarded;
pub(crate) mod precondition;
pub(crate) mod staleness;
