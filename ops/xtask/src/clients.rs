//! Stage `clients`: runs real client programs against a running node.

use std::ffi::OsStr;

use anyhow::Result;

use crate::{
    command,
    rust_tests::black_box_command,
    stage::{Budget, Outcome},
    tools,
    workspace::Workspace,
};

/// Tests the Python clients (from their own virtual environment), a browser and QEMU's tools. A missing browser or QEMU
/// is reported as a gap.
pub(crate) fn run(workspace: &Workspace, _budget: Budget) -> Result<Outcome> {
    workspace.build()?;
    let programs = tools::ensure_clients(workspace)?;
    let mut gaps = Vec::new();
    let mut walks = black_box_command(workspace);
    walks
        .args(["--test", "clients", "--", "--include-ignored"])
        .args(["--nocapture", "--skip", "qemu_", "--skip", "raw_copies"])
        .env("GLIMPSE_CLIENTS", programs)
        .env("GLIMPSE_CLIENT_SCRIPTS", workspace.path("tests/clients"));
    let mut at_least = 7;
    if let Err(error) = tools::ensure_browser() {
        walks.args(["--skip", "browser::"]);
        at_least -= 1;
        gaps.push(("browser", format!("{error:#}")));
    }
    command::run_tests(&mut walks, at_least, &[])?;

    match tools::ensure_qemu(workspace) {
        Ok(path) => run_qemu_tests(workspace, &path)?,
        Err(error) => gaps.push(("qemu", format!("{error:#}"))),
    }
    if gaps.is_empty() {
        Ok(Outcome::Passed)
    } else {
        Ok(Outcome::Gaps(gaps))
    }
}

/// Runs the tests that need QEMU's tools. `path` is a value for `PATH` that includes those tools.
fn run_qemu_tests(workspace: &Workspace, path: &OsStr) -> Result<()> {
    let mut reads = black_box_command(workspace);
    reads
        .args(["--test", "clients", "qemu_", "--", "--include-ignored"])
        .env("PATH", path);
    command::run_tests(&mut reads, 1, &[])?;
    // Run the format inspector on images that QEMU itself has written.
    let mut formats = workspace.cargo();
    formats
        .args(["test", "--workspace", "--lib"])
        .args(["tests::qemu::", "--", "--include-ignored"])
        .env("PATH", path);
    command::run_tests(&mut formats, 1, &[])
}
