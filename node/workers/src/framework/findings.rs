//! The status that a worker reports. It is the single source for `glimpse worker`, `glimpse doctor` and the metrics.

use std::time::Duration;

use glimpse_base::{Finding, Timestamp};
use serde_json::Value;

/// A worker's progress. Fields that do not apply to the worker keep their defaults. Times come from `Registry::clock`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Report {
    /// The number of completed passes. A pass is one round through everything that the worker looks after.
    pub passes: u64,
    /// When the last pass ended.
    pub last_pass: Option<Timestamp>,
    /// When the next scheduled pass starts.
    pub next_pass: Option<Timestamp>,
    /// How far the worker has got in its current pass, as text for the operator.
    pub cursor: Option<String>,
    /// The number of problems or work items found. It only increases, but may reset when the process restarts.
    pub found: u64,
    /// The number of items resolved. It only increases, but may reset when the process restarts.
    pub healed: u64,
    /// The number of items waiting for the worker.
    pub backlog: u64,
    /// Since when the oldest item in the backlog has been waiting.
    pub backlog_since: Option<Timestamp>,
    /// The number of items that fail repeatedly.
    pub quarantined: u64,
    /// The current problems and, in a dry run, the actions that would have been taken.
    pub findings: Vec<Finding>,
    /// Additional worker-specific information.
    pub details: Value,
}

impl Report {
    /// Maximum number of findings shown per worker; the runner drops the rest.
    pub const MOST_FINDINGS: usize = 100;

    /// Returns how long the oldest item in the worker's backlog has waited. It grows even during a pause or a hang.
    pub fn backlog_age(&self, now: Timestamp) -> Duration {
        now.since(self.backlog_since.unwrap_or(now))
    }
}
