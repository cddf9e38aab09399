//! A node's reports on workers, findings, holds and its clock. The crates `node` and `cli` both compile this file.
//!
//! A command may read an older node, so every new field must be an `Option`.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// One entry in the response to `GET /workers`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct WorkerStatus {
    pub(crate) name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) description: Option<String>,
    pub(crate) store: Option<String>,
    pub(crate) activity: String,
    pub(crate) paused: bool,
    pub(crate) can_pause: bool,
    pub(crate) dry_run: bool,
    pub(crate) steps: u64,
    pub(crate) failures: u64,
    pub(crate) failures_in_a_row: u32,
    pub(crate) last_error: Option<String>,
    pub(crate) done: WorkDone,
    pub(crate) per_second: WorkDone,
    /// The limits in effect. Commands print them as they are.
    pub(crate) pace: Value,
    pub(crate) configured_pace: Value,
    pub(crate) window_opens: Option<String>,
    pub(crate) report: WorkerProgress,
}

/// An amount of work.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct WorkDone {
    pub(crate) bytes: u64,
    pub(crate) items: u64,
}

/// A worker's passes, and what it has found.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct WorkerProgress {
    pub(crate) passes: u64,
    pub(crate) last_pass: Option<String>,
    pub(crate) next_pass: Option<String>,
    pub(crate) cursor: Option<String>,
    pub(crate) found: u64,
    pub(crate) healed: u64,
    pub(crate) backlog: u64,
    pub(crate) backlog_since: Option<String>,
    pub(crate) backlog_age_seconds: u64,
    pub(crate) quarantined: u64,
    /// A node always sends these. `glimpse worker show` takes them out to print them separately.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) findings: Option<Vec<NamedFinding>>,
    /// Fields that differ from worker to worker.
    #[serde(default, skip_serializing_if = "Value::is_null")]
    pub(crate) details: Value,
}

/// A problem that a worker or a check has found.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct NamedFinding {
    pub(crate) subject: String,
    pub(crate) wrong: String,
    pub(crate) remedy: String,
    /// The subject for people. Scripts match the plain `subject`, so that has no names.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) named_subject: Option<String>,
}

/// One entry in the response to `GET /holds`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct HoldStatus {
    pub(crate) image: String,
    pub(crate) status: String,
    pub(crate) size: u64,
    pub(crate) projects: BTreeSet<String>,
    /// The known names of those projects, by ID.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) project_names: Option<BTreeMap<String, String>>,
    pub(crate) expires_at: String,
}

/// The response to `POST /clock/reset`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ClockReset {
    pub(crate) from: String,
    pub(crate) to: String,
}
