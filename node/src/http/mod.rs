//! Pure functions that interpret HTTP headers: preconditions, structured fields and ranges.

pub(crate) mod admin;
pub mod conditional;
pub(crate) mod drain;
pub mod fields;
pub mod range;
pub(crate) mod request_id;
