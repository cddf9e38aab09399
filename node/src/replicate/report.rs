//! What became of each image.

use serde::Serialize;

use super::record::Record;

/// In a word.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Outcome {
    /// There was nothing to do.
    Equal,
    Copied,
    /// Its metadata, status or members.
    Updated,
    /// It would be copied.
    Missing,
    /// It would be updated.
    Differs,
    /// Only the target has it.
    Extra,
    /// Its data is only arriving at the source.
    Skipped,
    /// The target has another image of this id, which stays.
    Conflict,
    Failed,
}

impl Outcome {
    /// Of an image for which something was done, or would be.
    pub(super) fn of(is_copy: bool, is_dry_run: bool) -> Self {
        match (is_copy, is_dry_run) {
            (true, false) => Self::Copied,
            (false, false) => Self::Updated,
            (true, true) => Self::Missing,
            (false, true) => Self::Differs,
        }
    }
}

/// One image.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Line {
    pub(crate) id: String,
    pub(crate) name: Option<String>,
    pub(crate) result: Outcome,
    /// What was done or would be, or why not.
    pub(crate) detail: String,
}

impl Line {
    pub(crate) fn new(image: &Record, result: Outcome, detail: impl Into<String>) -> Self {
        Self {
            id: image.id.to_string(),
            name: image.text("name").map(str::to_owned),
            result,
            detail: detail.into(),
        }
    }
}
