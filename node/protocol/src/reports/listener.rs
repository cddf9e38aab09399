//! The responses that the admin listeners of nodes and edges share.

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
pub struct CheckResult<F> {
    pub well: bool,
    /// The number of findings, including those that are not listed.
    pub found: usize,
    pub findings: Vec<F>,
}
