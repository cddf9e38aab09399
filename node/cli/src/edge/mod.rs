//! The commands that talk to a running edge.

pub mod boot_sets;
pub(crate) mod choice;
pub mod prefetch;
pub mod status;
