//! Stage `tempest`: Tempest's image tests against the node behind a real Keystone, with the settings of
//! the reference's own runs; `tests/tempest` has the scripts and the lists of tests that must pass.

use std::process::Command;

use crate::{
    command,
    stage::{Budget, Outcome},
    stores, tools,
    workspace::Workspace,
};

/// Installs Tempest and Keystone below the target directory and runs the three suites, against three nodes what does
/// not need one; `--full`: that against one node, too.
pub(crate) fn run(workspace: &Workspace, budget: Budget) -> Result<Outcome, String> {
    workspace.build()?;
    let path = match tools::qemu(workspace) {
        Ok(path) => path,
        Err(why) => return Ok(Outcome::Gaps(vec![("qemu", why)])),
    };
    let tempest = tools::tempest(workspace)?;
    let keystone = tools::keystone(workspace)?;
    let mut script = Command::new(tempest);
    script
        .arg(workspace.path("tests/tempest/run.py"))
        .arg("--node")
        .arg(workspace.binary())
        .arg("--keystone")
        .arg(keystone)
        .arg("--work")
        .arg(workspace.folder("tempest")?)
        .envs(stores::variables(workspace)?)
        .env("PATH", path);
    if budget == Budget::Full {
        script.arg("--alone");
    }
    command::run(&mut script)?;
    Ok(Outcome::Passed)
}
