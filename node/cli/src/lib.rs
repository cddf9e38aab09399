//! The `glimpse` commands that only call an API or read files. The commands that open a data directory are in the
//! `glimpse-node` crate, which also has the command tree.
//!
//! Items marked `#[doc(hidden)]` are for Glimpse's own crates. They are not offered to other programs, and can change
//! in any release.

pub mod admin;
pub mod arguments;
pub mod cache;
#[doc(hidden)]
pub mod catalog;
pub mod client;
#[doc(hidden)]
pub mod clock;
pub mod doctor;
pub mod edge;
pub mod from_glance;
#[doc(hidden)]
pub mod hints;
#[doc(hidden)]
pub mod hold;
pub mod image;
pub mod json;
pub mod metadefs;
pub mod output;
#[doc(hidden)]
pub mod packaged;
pub mod policy;
pub mod progress;
pub mod reload;
pub mod replicate;
mod reports;
pub mod status;
pub mod task;
#[doc(hidden)]
pub mod usage;
pub mod worker;
