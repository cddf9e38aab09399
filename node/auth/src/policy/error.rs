//! Errors from loading a policy.

use std::path::PathBuf;

use super::{SyntaxError, draft};

/// Why a policy cannot be loaded. A partly valid policy is never used: at startup the node fails, and on a reload it
/// keeps its current policy.
#[derive(Debug, thiserror::Error)]
pub enum PolicyError {
    /// A file or directory cannot be read.
    #[error("{}: {source}", file.display())]
    Unreadable {
        /// The path of the file or directory.
        file: PathBuf,
        /// The I/O error.
        source: std::io::Error,
    },
    /// A file exceeds the size limit.
    #[error("{}: larger than {max} bytes", file.display())]
    TooLarge {
        /// The path of the file.
        file: PathBuf,
        /// The limit, in bytes.
        max: u64,
    },
    /// A policy directory has too many files.
    #[error("{}: more than {max} files", dir.display())]
    TooMany {
        /// The path of the directory.
        dir: PathBuf,
        /// The maximum number of files.
        max: usize,
    },
    /// The file is not a mapping of names to rules.
    #[error("{}:{line}: {message}", file.display())]
    Malformed {
        /// The path of the file.
        file: PathBuf,
        /// The line number, starting at 1.
        line: usize,
        /// A description of the error.
        message: String,
    },
    /// The property protection file is invalid or unreadable.
    #[error("{place}: {message}")]
    Protection {
        /// The file and line of the error.
        place: String,
        /// A description of the error.
        message: String,
    },
    /// A rule has a syntax error.
    #[error("{place}: rule `{rule}`: {source}")]
    Syntax {
        /// Where the rule is defined: a file and line, or the defaults.
        place: String,
        /// The rule's name.
        rule: String,
        /// The syntax error.
        source: SyntaxError,
    },
    /// A rule refers to a rule that does not exist.
    #[error("{place}: rule `{rule}` refers to `rule:{reference}`, which does not exist")]
    UnknownReference {
        /// Where the referring rule is defined: a file and line, or the defaults.
        place: String,
        /// The name of the referring rule.
        rule: String,
        /// The name of the missing rule.
        reference: String,
    },
    /// Rule references form a cycle.
    #[error("{place}: rule `{rule}` refers to itself: {circle}")]
    Circle {
        /// Where the rule is defined: a file and line, or the defaults.
        place: String,
        /// The name of a rule in the cycle.
        rule: String,
        /// The cycle, in the form `a -> b -> a`.
        circle: String,
    },
    /// A chain of rule references is too long.
    #[error("{place}: rule `{rule}` has references nested more than {max} rules deep", max = draft::MAX_CHAIN)]
    TooDeep {
        /// Where the rule is defined: a file and line, or the defaults.
        place: String,
        /// The rule's name.
        rule: String,
    },
    /// A rule that would take too long to evaluate.
    #[error("{place}: rule `{rule}` expands to more than {max} checks", max = draft::MAX_CHECKS)]
    TooManyChecks {
        /// Where the rule is defined: a file and line, or the defaults.
        place: String,
        /// The rule's name.
        rule: String,
    },
}

impl PolicyError {
    /// Returns the configuration key to report this error under.
    pub fn key(&self) -> &'static str {
        match self {
            Self::Protection { .. } => "auth.property_protection_file",
            Self::TooMany { .. } => "auth.policy_dirs",
            Self::Unreadable { .. }
            | Self::TooLarge { .. }
            | Self::Malformed { .. }
            | Self::Syntax { .. }
            | Self::UnknownReference { .. }
            | Self::Circle { .. }
            | Self::TooManyChecks { .. }
            | Self::TooDeep { .. } => "auth.policy_file",
        }
    }
}
