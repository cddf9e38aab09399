//! The types of the admin reports, which the commands share.

use std::path::PathBuf;

use glimpse_workers::Finding;
use serde::{Deserialize, Serialize};

/// The response to `POST /snapshot`.
#[derive(Serialize, Deserialize)]
pub(crate) struct SnapshotWritten {
    pub(crate) path: PathBuf,
    pub(crate) bytes: Option<u64>,
}

impl From<Finding> for operations::NamedFinding {
    fn from(finding: Finding) -> Self {
        Self {
            subject: finding.subject,
            wrong: finding.wrong,
            remedy: finding.remedy,
            named_subject: None,
        }
    }
}
