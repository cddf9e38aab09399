//! The types that describe a test stage, its outcome and a job. The stages themselves are listed in `stages.rs`.

use anyhow::Result;

use crate::workspace::Workspace;

/// How much time a stage may spend on rounds, seeds and test cases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Budget {
    /// The default budget.
    Standard,
    /// The much larger budget that `--full` selects.
    Full,
}

impl Budget {
    /// Returns the first value, or the second with `--full`.
    pub(crate) fn select<T>(self, (usual, full): (T, T)) -> T {
        match self {
            Self::Standard => usual,
            Self::Full => full,
        }
    }
}

/// The result of a stage in which nothing failed.
pub(crate) enum Outcome {
    /// Everything ran and passed.
    Passed,
    /// These parts could not run, each with its name for `--allow-gap` and the reason. The stage fails unless all of them
    /// are allowed.
    Gaps(Vec<(&'static str, String)>),
}

impl Outcome {
    /// The outcome of a stage that could not run at all.
    pub(crate) fn gap(name: &'static str, reason: &str) -> Self {
        Self::Gaps(vec![(name, reason.to_owned())])
    }
}

/// A gap that is always allowed: cargo-deny's advisory database is not reachable from every machine.
pub(crate) const ADVISORIES: &str = "advisories";

/// A fixed list of stages that one command runs.
pub(crate) struct Job {
    pub(crate) name: &'static str,
    pub(crate) stages: &'static [Stage],
}

/// One stage. Stages named `GROUP-PART` can be selected together as `GROUP`.
pub(crate) struct Stage {
    pub(crate) name: &'static str,
    pub(crate) description: &'static str,
    /// Whether `--servers` selects the stage, which then needs root and Debian.
    pub(crate) needs_servers: bool,
    pub(crate) run: fn(&Workspace, Budget) -> Result<Outcome>,
}

impl Stage {
    /// The name of the lock that the stage holds while it runs. Most stages use fixed ports and directories, and so
    /// share one lock. The `cloud` and `deploy` stages start all their servers in their own namespaces. They share a
    /// second lock, because the `deploy` stages install into one directory.
    pub(crate) fn lock_name(&self) -> &'static str {
        if self.name == "cloud" || is_in_group(self.name, "deploy") {
            "isolated-stage"
        } else {
            "stage"
        }
    }
}

/// Whether `name` is `group` itself or has the form `GROUP-PART`.
pub(crate) fn is_in_group(name: &str, group: &str) -> bool {
    name.strip_prefix(group)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('-'))
}
