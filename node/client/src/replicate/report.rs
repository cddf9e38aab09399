//! The per-image results of a replication run.

use serde::Serialize;

use crate::Record;

/// The outcome for one image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// There was nothing to do.
    Equal,
    /// The image was copied.
    Copied,
    /// The metadata, status or members were updated.
    Updated,
    /// Dry run: the image would be copied.
    Missing,
    /// Dry run: the image would be updated.
    Differs,
    /// The image exists only at the target.
    Extra,
    /// The image was not copied, because the source is still receiving its data.
    Skipped,
    /// The target has a different image with this ID, which is left alone.
    Conflict,
    /// An error prevented the image from being replicated.
    Failed,
}

impl Outcome {
    /// Returns the outcome for an image that was changed, or would be changed in a dry run.
    pub(super) fn for_copy_or_update(is_copy: bool, is_dry_run: bool) -> Self {
        match (is_copy, is_dry_run) {
            (true, false) => Self::Copied,
            (false, false) => Self::Updated,
            (true, true) => Self::Missing,
            (false, true) => Self::Differs,
        }
    }
}

/// What a replication run did about one image, as shown to the operator.
#[derive(Debug, Clone, Serialize)]
pub struct ImageReport {
    /// The image's ID.
    pub id: String,
    /// The image's name, if it has one.
    pub name: Option<String>,
    /// What happened to the image.
    pub result: Outcome,
    /// What was done or would be done, or the reason why it was not.
    pub detail: String,
}

impl ImageReport {
    /// Creates the report entry for `image`.
    pub fn new(image: &Record, result: Outcome, detail: impl Into<String>) -> Self {
        Self {
            id: image.id.to_string(),
            name: image.text("name").map(str::to_owned),
            result,
            detail: detail.into(),
        }
    }
}
