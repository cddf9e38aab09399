//! Stages `manual` and `lint-links`: check the documentation with the scripts in `tests/manual`.

use std::process::Command;

use anyhow::Result;

use crate::{
    command,
    stage::{Budget, Outcome},
    tools,
    workspace::Workspace,
};

/// The programs that the test machines and the shell blocks need, each with its Debian package.
const PROGRAMS: [(&str, &str); 6] = [
    ("curl", "curl"),
    ("ip", "iproute2"),
    ("openssl", "openssl"),
    ("qemu-img", "qemu-utils"),
    ("strip", "binutils"),
    ("xxd", "xxd"),
];

/// Runs the shell blocks of the README and of the operator's pages, on machines made of namespaces.
pub(crate) fn run(workspace: &Workspace, _budget: Budget) -> Result<Outcome> {
    if !tools::is_root() {
        return Ok(Outcome::gap("manual", "its namespaces need root"));
    }
    for (program, package) in PROGRAMS {
        tools::ensure_program(program, package)?;
    }
    workspace.build()?;
    let mut scenarios = script_command(workspace, "run.py")?;
    scenarios.arg("--binary").arg(workspace.binary());
    scenarios
        .arg("--clients")
        .arg(tools::ensure_clients(workspace)?);
    scenarios.arg("--faketime").arg(tools::ensure_faketime()?);
    scenarios.arg("--dir").arg(workspace.folder("manual")?);
    command::run_capturing_stderr(&mut scenarios)?;
    Ok(Outcome::Passed)
}

/// Checks the relative links and anchors of all Markdown files.
pub(crate) fn check_links(workspace: &Workspace, _budget: Budget) -> Result<Outcome> {
    command::run_capturing_stderr(&mut script_command(workspace, "links.py")?)?;
    Ok(Outcome::Passed)
}

fn script_command(workspace: &Workspace, name: &str) -> Result<Command> {
    tools::ensure_program("python3", "python3")?;
    let mut python = Command::new("python3");
    python.arg(workspace.path("tests/manual").join(name));
    Ok(python)
}
