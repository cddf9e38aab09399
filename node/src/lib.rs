//! The `glimpse` program. This crate starts and stops a node, serves the admin listener, and has the commands that open
//! a data directory. It wires together the other crates below `node/`, which ARCHITECTURE.md describes.

mod admin;
mod app;
mod backup;
pub mod cli;
mod dropped_stores;
mod logins;
mod migration;
mod node;
mod readiness;
mod reload;
mod systemd;
#[cfg(test)]
mod tests;
mod trace_export;
