//! A node's reports on workers, findings, holds and its clock.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

use glimpse_base::Finding;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// One entry in the response to `GET /workers`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct WorkerStatus {
    pub name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub description: Option<String>,
    pub store: Option<String>,
    pub activity: String,
    pub paused: bool,
    pub can_pause: bool,
    pub dry_run: bool,
    pub steps: u64,
    pub failures: u64,
    pub failures_in_a_row: u32,
    pub last_error: Option<String>,
    pub done: WorkDone,
    pub per_second: WorkDone,
    /// The limits in effect. Commands print them as they are.
    pub pace: Value,
    pub configured_pace: Value,
    pub window_opens: Option<String>,
    pub report: WorkerProgress,
}

/// An amount of work.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct WorkDone {
    pub bytes: u64,
    pub items: u64,
}

/// A worker's passes, and what it has found.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct WorkerProgress {
    pub passes: u64,
    pub last_pass: Option<String>,
    pub next_pass: Option<String>,
    pub cursor: Option<String>,
    pub found: u64,
    pub healed: u64,
    pub backlog: u64,
    pub backlog_since: Option<String>,
    pub backlog_age_seconds: u64,
    pub quarantined: u64,
    /// A node always sends these. `glimpse worker show` takes them out to print them separately.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub findings: Option<Vec<Finding>>,
    /// Fields that differ from worker to worker.
    #[serde(default, skip_serializing_if = "Value::is_null")]
    pub details: Value,
}

/// One entry in the response to `GET /holds`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct HoldStatus {
    pub image: String,
    pub status: String,
    pub size: u64,
    pub projects: BTreeSet<String>,
    /// The known names of those projects, by ID.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub project_names: Option<BTreeMap<String, String>>,
    pub expires_at: String,
}

/// The response to `POST /clock/reset`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ClockReset {
    pub from: String,
    pub to: String,
}

/// The response to `POST /snapshot`.
#[derive(Serialize, Deserialize)]
pub struct SnapshotWritten {
    pub path: PathBuf,
    pub bytes: Option<u64>,
}
