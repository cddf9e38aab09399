//! What a worker tells of its work. `glimpse worker`, `glimpse doctor` and the metrics all take it from here.

use std::time::Duration;

use glimpse_registry::image::Timestamp;
use serde::{Deserialize, Serialize, Serializer};
use serde_json::Value;

use crate::api::timestamp;

/// Something that is not as it should be: a line of `glimpse doctor`, or of a dry run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// What it is about: "image 1f0c… in store local".
    pub subject: String,
    /// What is wrong with it.
    pub wrong: String,
    /// What would be done about it, or what an operator has to do.
    pub remedy: String,
}

impl Finding {
    /// The subject of one that is about an image's copies in a store.
    pub(super) fn of_copy(image: impl std::fmt::Display, store: &str) -> String {
        format!("image {image} in store {store}")
    }

    /// From its three parts.
    pub fn new(
        subject: impl Into<String>,
        wrong: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Self {
        Self {
            subject: subject.into(),
            wrong: wrong.into(),
            remedy: remedy.into(),
        }
    }
}

/// How far a worker is. What does not apply to it stays at its default; times are by `Registry::clock`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Report {
    /// Passes that have ended.
    pub passes: u64,
    /// When the last one did.
    #[serde(serialize_with = "as_text")]
    pub last_pass: Option<Timestamp>,
    /// When the next one begins by itself.
    #[serde(serialize_with = "as_text")]
    pub next_pass: Option<Timestamp>,
    /// Where the one is that is under way.
    pub cursor: Option<String>,
    /// Things that it has found to be wrong or to do. Only grows, but may begin anew with the process.
    pub found: u64,
    /// Those that it has put right. Likewise.
    pub healed: u64,
    /// Things that wait for it now,
    pub backlog: u64,
    /// and since when the oldest does.
    #[serde(serialize_with = "as_text")]
    pub backlog_since: Option<Timestamp>,
    /// Things that fail again and again ([`Retries::tell`](super::Retries::tell)).
    pub quarantined: u64,
    /// What is wrong now, and in a dry run what would have been done.
    pub findings: Vec<Finding>,
    /// Whatever else is worth knowing.
    #[serde(skip_serializing_if = "Value::is_null")]
    pub details: Value,
}

impl Report {
    /// Findings that are shown of one worker; the runner drops the rest. No key: it is what a person reads.
    pub const MOST_FINDINGS: usize = 100;

    /// How long the oldest thing has waited. It grows while the worker is paused or hangs, too.
    pub fn backlog_age(&self, now: Timestamp) -> Duration {
        now.since(self.backlog_since.unwrap_or(now))
    }
}

fn as_text<S: Serializer>(time: &Option<Timestamp>, serializer: S) -> Result<S::Ok, S::Error> {
    time.map(timestamp::text).serialize(serializer)
}
