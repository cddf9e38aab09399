//! The types that describe a test stage and its outcome. The stages themselves are listed in `stages.rs`.

use anyhow::Result;
use serde::{Deserialize, Serialize};

use crate::workspace::Workspace;

/// How much time a stage may spend on rounds, seeds and test cases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub(crate) enum Budget {
    /// The default budget, which `--all` and CI use.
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

/// The gaps that need no `--allow-gap`.
pub(crate) const ALWAYS_ALLOWED: [&str; 1] = [ADVISORIES];

/// What a stage needs, which determines the commands that run it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Needs only Rust and a C compiler. `cargo xtask test` runs these.
    Core,
    /// Runs in every CI run, regardless of the time limit.
    Required,
    /// Needs Python or other tools.
    Tools,
    /// Needs root and Debian.
    Servers,
    /// Runs only with `--all` or `--stage`, because it can fail for a reason that is older than the change under test.
    OutsideCi,
}

impl Kind {
    /// Whether every run of `.ci/run` includes such a stage.
    pub(crate) fn always_runs(self) -> bool {
        matches!(self, Self::Core | Self::Required)
    }

    /// Whether CI runs such a stage if it has the time.
    pub(crate) fn is_deferrable(self) -> bool {
        matches!(self, Self::Tools | Self::Servers)
    }
}

/// One stage. Stages named `GROUP-PART` can be selected together as `GROUP`.
pub(crate) struct Stage {
    pub(crate) name: &'static str,
    pub(crate) description: &'static str,
    pub(crate) kind: Kind,
    /// Expected run time in CI on two fast cores. A 2 GHz Xeon takes about twice as long.
    pub(crate) seconds: u64,
    /// Expected extra time of the first run on a machine, which installs or builds the stage's tools.
    pub(crate) setup_seconds: u64,
    pub(crate) run: fn(&Workspace, Budget) -> Result<Outcome>,
}

impl Stage {
    /// Whether `name` is the name of this stage or of its group.
    pub(crate) fn is_named(&self, name: &str) -> bool {
        (self.name.strip_prefix(name)).is_some_and(|rest| rest.is_empty() || rest.starts_with('-'))
    }

    /// The name of the lock that the stage holds while it runs. Most stages use fixed ports and directories, and so
    /// share one lock. The `cloud` and `deploy` stages start all their servers in their own namespaces. They share a
    /// second lock, because the stages of each group install into one directory.
    pub(crate) fn lock_name(&self) -> &'static str {
        if self.is_named("cloud") || self.is_named("deploy") {
            "isolated-stage"
        } else {
            "stage"
        }
    }
}
