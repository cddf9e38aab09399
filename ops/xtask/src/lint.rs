//! Stage `lint`: what can be said of the code without running it.

use crate::{
    command,
    stage::{ADVISORIES, Budget, Outcome},
    tools,
    workspace::Workspace,
};

/// Cargo builds for one caller at a time in each profile, and other stages run meanwhile.
const PROFILE: &str = "--profile=lint";

/// Formatting, clippy and documentation with warnings denied, licences and duplicates.
pub(crate) fn run(workspace: &Workspace, _budget: Budget) -> Result<Outcome, String> {
    command::run(workspace.cargo().args(["fmt", "--all", "--check"]))?;
    command::run(workspace.cargo().args([
        "clippy",
        PROFILE,
        "--workspace",
        "--all-targets",
        "--",
        "--deny",
        "warnings",
    ]))?;
    // The tests of schedules, which take the place of the others.
    command::run(workspace.cargo().args([
        "clippy",
        PROFILE,
        "--package",
        "glimpse-cache",
        "--all-targets",
        "--features",
        "shuttle",
        "--",
        "--deny",
        "warnings",
    ]))?;
    command::run(
        workspace
            .cargo()
            .args([
                "doc",
                PROFILE,
                "--workspace",
                "--no-deps",
                "--document-private-items",
            ])
            .env("RUSTDOCFLAGS", "--deny warnings"),
    )?;
    deny(workspace)
}

/// `cargo deny`. The advisories need a database fetched by git, which is not within reach
/// everywhere; then, and only then, they are reported as not run. That gap is always allowed.
fn deny(workspace: &Workspace) -> Result<Outcome, String> {
    let deny = tools::cargo_deny(workspace)?;
    let check = |what: &[&str]| {
        let mut command = std::process::Command::new(&deny);
        command
            .current_dir(&workspace.root)
            .args(["--workspace", "check", "--hide-inclusion-graph"])
            .args(what);
        command
    };
    command::run(&mut check(&["licenses", "bans", "sources"]))?;

    let mut fetch = std::process::Command::new(&deny);
    fetch
        .current_dir(&workspace.root)
        .args(["fetch", "db"])
        .env("GIT_TERMINAL_PROMPT", "0");
    if !command::succeeds(&mut fetch) {
        let why = "their database could not be fetched".to_owned();
        return Ok(Outcome::Gaps(vec![(ADVISORIES, why)]));
    }
    command::run(&mut check(&["--disable-fetch", "advisories"]))?;
    Ok(Outcome::Passed)
}
