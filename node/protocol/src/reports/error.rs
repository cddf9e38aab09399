//! The body of an admin listener's errors. The crates `http`, `node` and `cli` all compile this file.

use serde::{Deserialize, Serialize};

/// The reason why a request failed.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ErrorBody {
    pub(crate) error: String,
}
