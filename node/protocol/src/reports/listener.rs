//! The responses that the admin listeners of nodes and edges share.

use std::cmp::Reverse;

use glimpse_base::{Finding, Severity};
use serde::{Deserialize, Serialize};

/// The body of the 401 response to a command without the admin token.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct TokenRequired {
    pub error: String,
    pub token_file: String,
    /// The address that the listener is bound to.
    pub listen: String,
    /// The answer to the request's challenge, if it had one.
    pub proof: Option<String>,
}

/// The response to `POST /doctor/{check}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckResult {
    /// True if all findings are warnings.
    pub well: bool,
    /// The number of findings, including those that are not listed.
    pub found: usize,
    pub findings: Vec<Finding>,
}

impl CheckResult {
    /// Creates the result of the check `name`. It counts all findings, and lists the worst `max_listed`.
    pub fn new(name: &str, mut findings: Vec<Finding>, max_listed: usize) -> Self {
        let found = findings.len();
        let well = findings
            .iter()
            .all(|finding| finding.severity == Severity::Warning);

        findings.sort_by_key(|finding| Reverse(finding.severity));
        findings.truncate(max_listed);
        let findings = findings
            .into_iter()
            .map(|finding| finding.or_code(name))
            .collect();
        Self {
            well,
            found,
            findings,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_fails_the_check_and_is_listed_before_warnings() {
        let problem = Finding::new("a store", "is closed", "open it");
        let mut findings = vec![problem.clone().warning(); 2];
        assert!(CheckResult::new("node", findings.clone(), 1).well);

        findings.push(problem.clone());
        let result = CheckResult::new("node", findings, 1);
        assert_eq!((result.well, result.found), (false, 3));
        assert_eq!(result.findings, [problem.with_code("node")]);
    }
}
