//! The types of the responses that the commands read.

#[path = "../../../reports/error.rs"]
pub(crate) mod error;
#[path = "../../../reports/listener.rs"]
pub(crate) mod listener;
