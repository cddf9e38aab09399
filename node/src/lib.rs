//! The `glimpse` program. This crate starts and stops a node, serves the admin listener, and has the commands that open
//! a data directory. It wires together the other crates below `node/`, which ARCHITECTURE.md describes.

pub mod admin;
pub mod app;
pub mod backup;
pub mod cli;
mod compat;
mod migration;
pub mod node;
pub mod readiness;
pub mod reload;
mod systemd;
#[cfg(test)]
mod tests;
mod trace_export;

#[doc(hidden)]
pub use compat::*;
pub use node::Node;
