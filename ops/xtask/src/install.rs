//! Stage `install`: the README's commands that build a binary. `cargo install` runs outside the checkout, on the last
//! commit.

use anyhow::Result;

use crate::{
    command, git, rust_tests,
    stage::{Budget, Outcome},
    workspace::Workspace,
};

/// API tests that the installed binary must pass.
const TESTS: &[&str] = &[
    "allocator::",
    "transfer::upload::",
    "transfer::download::",
    "transfer::web_download::",
];

pub(crate) fn run(workspace: &Workspace, _budget: Budget) -> Result<Outcome> {
    // This command selects other features than the tests, so no other stage compiles that binary.
    command::run(workspace.cargo().args(["xtask", "run", "--version"]))?;

    let root = &workspace.root;
    let commit = if git::is_shallow(root) {
        None
    } else {
        git::head(root)
    };
    let Some(commit) = commit else {
        return Ok(Outcome::gap("history", "this is not a complete git clone"));
    };
    let folder = workspace.folder("install")?;
    let mut install = workspace.cargo();
    install
        // Cargo reads `.cargo/config.toml` in the current directory and its parents.
        .current_dir("/")
        .args(["install", "--force", "--git"])
        .arg(format!("file://{}", root.display()))
        .args(["--rev", &commit, "glimpse-node", "--root"])
        .arg(&folder)
        .arg("--target-dir")
        .arg(folder.join("build"));
    let installed = command::run(&mut install);
    // Cargo uses different artifact names for each commit, so this directory would grow with every run.
    std::fs::remove_dir_all(folder.join("build")).ok();
    installed?;

    let mut tests = rust_tests::black_box_command(workspace);
    tests
        .args(["--test", "api", "--"])
        .args(TESTS)
        .env("GLIMPSE_BIN", folder.join("bin/glimpse"));
    command::run_tests(&mut tests, 20, TESTS)?;
    Ok(Outcome::Passed)
}
