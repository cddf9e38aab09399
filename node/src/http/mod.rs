//! Pure functions that interpret HTTP headers: preconditions, structured fields and ranges.

pub mod conditional;
pub mod fields;
pub mod range;
