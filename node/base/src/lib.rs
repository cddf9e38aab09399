//! What every other crate builds on: IDs and times, text and durable files, the data directory, TLS and HTTP clients,
//! logs, traces and metrics, and small tools for concurrency. It depends on no other crate of Glimpse.

pub mod build;
pub mod clock;
pub mod concurrency;
pub mod data_dir;
pub mod disk_space;
pub mod durable;
mod finding;
pub mod formats;
pub mod http_client;
mod image_id;
pub mod log_header;
pub mod metrics;
mod network;
pub mod no_proxy;
mod problem;
pub mod proxy_variables;
pub mod random;
mod secret;
pub mod section;
pub mod sparse;
pub mod telemetry;
pub mod text;
pub mod timestamp;
pub mod tls;
pub mod trace;
pub mod values;
pub mod whole_file;

pub use self::{
    finding::{Finding, Severity},
    image_id::{ImageId, InvalidImageId},
    network::Network,
    problem::{Problem, ProblemKind},
    secret::Secret,
    timestamp::Timestamp,
};
