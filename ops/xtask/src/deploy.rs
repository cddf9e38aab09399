//! The `deploy` stages: the scenarios of `tests/deploy`, in which a deployment tool replaces Glance with Glimpse.

use std::process::Command;

use anyhow::Result;

use crate::{command, stage::Outcome, tools, workspace::Workspace};

/// Runs `tests/deploy/test_PART.py`. The logs stay in `deploy-PART` under the target directory.
pub(crate) fn run(workspace: &Workspace, part: &str) -> Result<Outcome> {
    if !tools::is_root() {
        return Ok(Outcome::gap("deploy", "its containers need root"));
    }
    workspace.build()?;

    let mut script = Command::new(workspace.path("tests/deploy/run.sh"));
    script
        .arg(workspace.binary())
        .arg(format!("test_{part}.py"))
        .env("DEPLOY_STATE", workspace.folder(&format!("deploy-{part}"))?);
    command::run(&mut script)?;
    Ok(Outcome::Passed)
}
