//! The result format of `POST /doctor/{check}`, which nodes and edges share.

use std::fmt::Display;

use glimpse_protocol::reports::listener::CheckResult;
use glimpse_protocol::reports::operations::NamedFinding;
use serde::{Deserialize, Serialize};

/// The name of the check that only gives configuration advice. Its findings do not mark a node or an edge as unhealthy.
pub const ADVICE: &str = "configuration";

/// A problem found by a check or a worker, shown as one line by `glimpse doctor` or a dry run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// The affected object, for example "image 1f0c… in store local".
    pub subject: String,
    /// A description of the problem.
    pub wrong: String,
    /// What the worker would do about the problem, or what the operator has to do.
    pub remedy: String,
}

impl Finding {
    /// Formats the subject of a finding about an image's copies in a store.
    pub fn format_image_in_store(image: impl Display, store: &str) -> String {
        format!("image {image} in store {store}")
    }

    /// Creates a finding about an image.
    pub fn for_image(image: impl Display, wrong: impl Into<String>, remedy: &str) -> Self {
        Self::new(format!("image {image}"), wrong, remedy)
    }

    /// Creates a finding from its subject, problem and remedy.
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

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub struct CheckReport<F> {
    result: CheckResult<F>,
}

impl<F> CheckReport<F> {
    /// Creates the result of the check `name`. It counts all findings and lists the first `max_listed`.
    pub fn new(name: &str, mut findings: Vec<F>, max_listed: usize) -> Self {
        let found = findings.len();
        findings.truncate(max_listed);
        let result = CheckResult {
            well: found == 0 || name == ADVICE,
            found,
            findings,
        };
        Self { result }
    }
}

impl From<Finding> for NamedFinding {
    fn from(finding: Finding) -> Self {
        Self {
            subject: finding.subject,
            wrong: finding.wrong,
            remedy: finding.remedy,
            named_subject: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn findings_fail_all_but_advisory_checks() {
        for (name, well) in [("cache", false), (ADVICE, true)] {
            assert_eq!(
                json!(CheckReport::new(name, vec![1, 2, 3], 2)),
                json!({"well": well, "found": 3, "findings": [1, 2]})
            );
        }
    }
}
