//! The responses that the admin listeners of nodes and edges share. The crates `http` and `cli` both compile this file.

use serde::{Deserialize, Serialize};

/// The body of the 401 response to a command without the admin token.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct TokenRequired {
    pub(crate) error: String,
    pub(crate) token_file: String,
    /// The address that the listener is bound to.
    pub(crate) listen: String,
    /// The answer to the request's challenge, if it had one.
    pub(crate) proof: Option<String>,
}

/// The response to `POST /doctor/{check}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CheckResult<F> {
    pub(crate) well: bool,
    /// The number of findings, including those that are not listed.
    pub(crate) found: usize,
    pub(crate) findings: Vec<F>,
}
