//! Stage `install`: the README's install command, run outside the checkout on the last commit.

use crate::{
    command, git, rust_tests,
    stage::{Budget, Outcome},
    workspace::Workspace,
};

/// API tests that the installed binary must pass.
const TESTS: &[&str] = &["allocator::", "upload::", "download::"];

pub(crate) fn run(workspace: &Workspace, _budget: Budget) -> Result<Outcome, String> {
    let Some(commit) = git::head(&workspace.root) else {
        let reason = "this is not a git checkout".to_owned();
        return Ok(Outcome::Gaps(vec![("history", reason)]));
    };
    let folder = workspace.folder("install")?;
    let mut install = workspace.cargo();
    install
        // Cargo reads `.cargo/config.toml` in the current directory and its parents.
        .current_dir("/")
        .args(["install", "--locked", "--force", "--git"])
        .arg(format!("file://{}", workspace.root.display()))
        .args(["--rev", &commit, "glimpse-node", "--root"])
        .arg(&folder)
        .arg("--target-dir")
        .arg(folder.join("build"));
    command::run(&mut install)?;

    let mut tests = rust_tests::black_box(workspace);
    tests
        .args(["--test", "api", "--"])
        .args(TESTS)
        .env("GLIMPSE_BIN", folder.join("bin/glimpse"));
    command::run_tests(&mut tests, 20, TESTS)?;
    Ok(Outcome::Passed)
}
