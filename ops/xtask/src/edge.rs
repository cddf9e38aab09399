//! Stage `edge`: tests an edge in front of real upstream servers, with real tokens and real clients.

use std::process::Command;

use anyhow::Result;

use crate::{
    command,
    servers::tests_with_keystone,
    stage::{Budget, Outcome},
    tools,
    workspace::Workspace,
};

/// Tests an edge in front of Glance, a node and nginx. With `--full`, also runs Tempest with and without the edge.
pub(crate) fn run(workspace: &Workspace, budget: Budget) -> Result<Outcome> {
    tools::ensure_program("nginx", "nginx-light")?;
    let reference = tools::glance_venv(workspace)?;
    let mut tests = tests_with_keystone(workspace)?;
    // Use four threads, because these tests mostly wait for the servers.
    tests
        .args(["--test", "edge", "--", "--include-ignored"])
        .args(["--test-threads", "4"])
        .env("GLIMPSE_REFERENCE", &reference)
        .env("GLIMPSE_FAKETIME", tools::ensure_faketime()?)
        .env("GLIMPSE_CLIENTS", tools::ensure_clients(workspace)?);
    command::run_tests(
        &mut tests,
        22,
        &["authorization::", "clock::", "clients::", "nginx::"],
    )?;
    if budget == Budget::Standard {
        return Ok(Outcome::Passed);
    }

    let path = match tools::ensure_qemu(workspace) {
        Ok(path) => path,
        Err(error) => return Ok(Outcome::Gaps(vec![("qemu", format!("{error:#}"))])),
    };
    let mut script = Command::new(tools::ensure_tempest(workspace)?);
    script
        .arg(workspace.path("tests/edge/tempest_through.py"))
        .arg("--node")
        .arg(workspace.binary())
        .arg("--keystone")
        .arg(tools::ensure_keystone(workspace)?)
        .arg("--reference")
        .arg(reference)
        .arg("--work")
        .arg(workspace.folder("edge")?)
        .env("PATH", path);
    command::run(&mut script)?;
    Ok(Outcome::Passed)
}
