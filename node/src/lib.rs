//! The `glimpse` program. This crate starts and stops a node, serves the admin listener, and has the commands that open
//! a data directory. It wires together the other crates below `node/`, which ARCHITECTURE.md describes.
//!
//! Items marked `#[doc(hidden)]` are for Glimpse's own crates. They are not offered to other programs, and can change
//! in any release.

pub mod admin;
pub mod app;
pub mod backup;
pub mod cli;
mod compat;
mod dropped_stores;
mod logins;
mod migration;
pub mod node;
pub mod readiness;
pub mod reload;
mod reports;
mod systemd;
#[cfg(test)]
mod tests;
mod trace_export;

pub use compat::*;
pub use node::Node;
