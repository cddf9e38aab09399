//! The `glimpse` commands that only call an API or read files. The commands that open a data directory are in the
//! `glimpse-node` crate, which also has the command tree.

pub mod admin;
pub mod arguments;
pub mod cache;
pub mod catalog;
pub mod client;
pub mod clock;
pub mod doctor;
pub mod edge;
pub mod from_glance;
pub mod hints;
pub mod hold;
pub mod image;
pub mod json;
pub mod metadefs;
pub mod output;
pub mod packaged;
pub mod policy;
pub mod progress;
pub mod reload;
pub mod replicate;
mod reports;
pub mod status;
pub mod task;
pub mod usage;
pub mod worker;
