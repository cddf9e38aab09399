//! An error or warning about a setting, as validation finds it and reports show it.

use std::fmt;

use serde::{Deserialize, Serialize};

/// An error or warning about one configuration key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// The key in dotted form, or the name of the environment variable.
    pub key: String,
    /// A description of the problem.
    pub message: String,
}

impl Problem {
    /// Creates a problem for the given key.
    pub fn new(key: impl Into<String>, message: impl Into<String>) -> Self {
        Self {
            key: key.into(),
            message: message.into(),
        }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.key, self.message)
    }
}
