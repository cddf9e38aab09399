//! The body of an admin listener's errors.

use serde::{Deserialize, Serialize};

/// The reason why a request failed.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ErrorBody {
    pub error: String,
}
