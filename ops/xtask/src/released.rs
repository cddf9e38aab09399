//! Stage `released`: checks this build against the stored data of every release and the interface of the last one
//! (`tests/released`).

use std::process::Command;

use anyhow::Result;

use crate::{
    command,
    stage::{Budget, Outcome},
    tools,
    workspace::Workspace,
};

pub(crate) fn run(workspace: &Workspace, _budget: Budget) -> Result<Outcome> {
    workspace.build()?;
    tools::ensure_program("gpgv", "gpgv")?;
    for script in ["check_data.py", "check_surface.py", "check_behavior.py"] {
        run_script(workspace, script)?;
    }
    Ok(Outcome::Passed)
}

/// Runs one script of `tests/released` against this build.
pub(crate) fn run_script(workspace: &Workspace, script: &str) -> Result<()> {
    let mut check = Command::new("python3");
    check.arg(workspace.path("tests/released").join(script));
    command::run(check.arg("--binary").arg(workspace.binary()))
}
