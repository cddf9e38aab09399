//! Stage `cloud`: the scenarios of `tests/cloud` in a real OpenStack cloud whose image service is Glimpse.

use std::process::Command;

use anyhow::Result;

use crate::{
    command,
    stage::{Budget, Outcome},
    tools,
    workspace::Workspace,
};

/// Runs each scenario with one of Nova's concurrency backends; with `--full`, also the other combinations. The logs stay
/// in `cloud` under the target directory.
pub(crate) fn run(workspace: &Workspace, budget: Budget) -> Result<Outcome> {
    if !tools::can_mount_fuse() || std::env::consts::ARCH != "x86_64" {
        return Ok(Outcome::gap("cloud", "it needs root, FUSE and x86-64"));
    }
    workspace.build()?;
    let mut script = Command::new(workspace.path("tests/cloud/run.sh"));
    script
        .arg("test")
        .arg(workspace.binary())
        .env("CLOUD_STATE", workspace.folder("cloud")?);
    if budget == Budget::Full {
        script.arg("--full");
    }
    command::run(&mut script)?;
    Ok(Outcome::Passed)
}
