//! The Glimpse node: the Image API, authentication and policy, image data transfer, background workers and the command
//! line.
//!
//! This is the only crate that knows about HTTP, the Image API and the configuration file. It ties together `registry`,
//! `cache` and `store`, which are independent of each other.

pub mod admin;
pub mod api;
pub mod app;
pub mod auth;
pub mod backup;
pub mod cli;
mod client;
pub mod clock;
pub mod cluster;
pub mod config;
pub mod data;
pub mod data_dir;
mod edge;
mod flights;
pub mod format;
pub mod http;
pub mod jobs;
pub mod key_manager;
pub mod keystone;
pub mod metrics;
mod moving;
mod nbd;
pub mod node;
pub mod outbound;
mod overload;
mod pace;
pub mod policy;
pub mod quotas;
pub mod readiness;
pub mod reload;
mod replicate;
pub mod serve;
pub mod signatures;
#[cfg(test)]
mod simulation;
pub mod stores;
pub mod telemetry;
mod terminal;
pub mod tls;
pub mod workers;
mod yaml;

pub use node::Node;
