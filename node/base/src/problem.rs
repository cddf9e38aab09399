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
    /// The kind of problem, if other code reacts to it. Reports leave it out.
    #[serde(skip)]
    pub kind: Option<ProblemKind>,
}

/// The problems that other code has to recognize.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProblemKind {
    /// This version has no such key.
    UnknownKey,
    /// An address needs certificates, and the node has no cluster CA yet.
    MissingClusterCa,
}

impl Problem {
    /// Creates a problem for the given key.
    pub fn new(key: impl Into<String>, message: impl Into<String>) -> Self {
        Self {
            key: key.into(),
            message: message.into(),
            kind: None,
        }
    }

    /// Sets the kind of the problem.
    #[must_use]
    pub fn of_kind(self, kind: ProblemKind) -> Self {
        Self {
            kind: Some(kind),
            ..self
        }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.key, self.message)
    }
}
