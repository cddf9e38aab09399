//! The commands that talk to a running edge.

pub mod boot_sets;
pub mod prefetch;
pub(crate) mod selection;
pub(crate) mod status;
