//! What the process needs from its host: the clock, the data directory, TLS certificates, logs, metrics and overload
//! detection. The crate also parses sizes, durations and timestamps.
//!
//! Items marked `#[doc(hidden)]` are for Glimpse's own crates. They are not offered to other programs, and can change
//! in any release.

#[doc(hidden)]
pub mod build;
pub mod clock;
pub mod data_dir;
pub mod disk_space;
#[doc(hidden)]
pub mod faults;
pub mod metrics;
pub mod overload;
pub mod telemetry;
pub mod timestamp;
pub mod tls;
pub mod values;
#[doc(hidden)]
pub mod whole_file;
