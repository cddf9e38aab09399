//! The result format of `POST /doctor/{check}`, which nodes and edges share.

use serde::Serialize;

/// The name of the check that only gives configuration advice. Its findings do not mark a node or an edge as unhealthy.
pub const ADVICE: &str = "configuration";

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct CheckReport<F> {
    well: bool,
    /// The number of findings, including those that are not listed.
    found: usize,
    findings: Vec<F>,
}

impl<F> CheckReport<F> {
    /// Creates the result of the check `name`. It counts all findings and lists the first `max_listed`.
    pub fn new(name: &str, mut findings: Vec<F>, max_listed: usize) -> Self {
        let found = findings.len();
        findings.truncate(max_listed);
        Self {
            well: found == 0 || name == ADVICE,
            found,
            findings,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn findings_fail_every_check_except_the_advice() {
        for (name, well) in [("cache", false), (ADVICE, true)] {
            assert_eq!(
                json!(CheckReport::new(name, vec![1, 2, 3], 2)),
                json!({"well": well, "found": 3, "findings": [1, 2]})
            );
        }
    }
}
