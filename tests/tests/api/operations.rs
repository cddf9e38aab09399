//! Tests for running a node: startup, reloading, logs, traces, notifications and the web console.

mod allocator;
mod causes;
pub(crate) mod change_log;
pub(crate) mod console;
mod ended_warnings;
mod findings;
mod first_start;
mod lifecycle;
mod log_outputs;
mod notifications;
mod reload;
mod reports;
mod restore_drill;
mod restore_image;
mod stop_during_upload;
mod systemd;
pub(crate) mod traces;
pub(crate) mod usage;
mod verdicts;
