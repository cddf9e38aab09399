//! Stage `clients`: the clients people use, against a running node.

use std::ffi::OsStr;

use crate::{
    command,
    rust_tests::black_box,
    stage::{Budget, Outcome},
    tools,
    workspace::Workspace,
};

/// The Python clients from an environment of their own, a browser, and QEMU's tools.
pub(crate) fn run(workspace: &Workspace, _budget: Budget) -> Result<Outcome, String> {
    workspace.build()?;
    let programs = tools::clients(workspace)?;
    let mut gaps = Vec::new();
    let mut walks = black_box(workspace);
    walks
        .args(["--test", "clients", "--", "--include-ignored"])
        .args(["--nocapture", "--skip", "qemu_"])
        .env("GLIMPSE_CLIENTS", programs)
        .env("GLIMPSE_CLIENT_SCRIPTS", workspace.path("tests/clients"));
    let mut at_least = 7;
    if let Err(why) = tools::browser() {
        walks.args(["--skip", "browser::"]);
        at_least -= 1;
        gaps.push(("browser", why));
    }
    command::run_tests(&mut walks, at_least, &[])?;

    match tools::qemu(workspace) {
        Ok(path) => qemu(workspace, &path)?,
        Err(why) => gaps.push(("qemu", why)),
    }
    match gaps.is_empty() {
        true => Ok(Outcome::Passed),
        false => Ok(Outcome::Gaps(gaps)),
    }
}

/// QEMU's tools, which are on this `PATH`.
fn qemu(workspace: &Workspace, path: &OsStr) -> Result<(), String> {
    let mut reads = black_box(workspace);
    reads
        .args(["--test", "clients", "qemu_", "--", "--include-ignored"])
        .env("PATH", path);
    command::run_tests(&mut reads, 1, &[])?;
    // The format inspector on what QEMU really writes.
    let mut formats = workspace.cargo();
    formats
        .args(["test", "--workspace", "--lib"])
        .args(["format::tests::qemu", "--", "--include-ignored"])
        .env("PATH", path);
    command::run_tests(&mut formats, 1, &[])
}
