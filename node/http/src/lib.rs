//! Pure functions that interpret HTTP headers: preconditions, structured fields and ranges.

pub mod access;
pub mod admin;
pub mod conditional;
pub mod cors;
pub mod delivery;
pub mod drain;
pub mod error;
pub mod fields;
pub mod framing;
pub mod outbound;
pub mod range;
pub mod request_id;
pub mod serve;
pub mod slots;
