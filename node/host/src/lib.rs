//! What the process needs from its host: the clock, the data directory, TLS certificates, logs, metrics and overload
//! detection. The crate also has the parsers for sizes, durations, timestamps and YAML, and small shared utilities:
//! single flight, a priority semaphore, log throttling, a minimum transfer rate and terminal escaping.
//! [`cache_audit`] schedules the background verification of the cache, and [`qemu_img`] converts disk images.
//!
//! Items marked `#[doc(hidden)]` are for Glimpse's own crates. They are not offered to other programs, and can change
//! in any release.

#[doc(hidden)]
pub mod build;
pub mod cache_audit;
pub mod clock;
pub mod data_dir;
pub mod disk_space;
#[doc(hidden)]
pub mod fair_share;
pub mod log_throttle;
pub mod metrics;
pub mod min_rate;
pub mod overload;
pub mod priority_semaphore;
pub mod qemu_img;
pub mod single_flight;
pub mod telemetry;
pub mod terminal;
pub mod timestamp;
pub mod tls;
pub mod values;
pub mod yaml;
