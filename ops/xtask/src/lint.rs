//! Stages `lint-code`, `lint-docs`, `lint-deny` and `lint-workflows`: checks that do not run the product.

use std::process::Command;

use anyhow::Result;

use crate::{
    command, console, consumers, scripts,
    stage::{ADVISORIES, Budget, Outcome},
    tools,
    workspace::Workspace,
};

/// Runs rustfmt, the linters for scripts, and clippy with warnings denied.
pub(crate) fn check_code(workspace: &Workspace, _budget: Budget) -> Result<Outcome> {
    command::run(workspace.cargo().args(["fmt", "--all", "--check"]))?;
    scripts::lint(workspace)?;
    console::lint(workspace)?;
    command::run(workspace.cargo().args([
        "clippy",
        "--locked",
        "--workspace",
        "--all-targets",
        "--",
        "--deny",
        "warnings",
    ]))?;
    // The `shuttle` feature replaces the cache's normal tests with thread interleaving tests, so those need their own
    // clippy run.
    command::run(workspace.cargo().args([
        "clippy",
        "--locked",
        "--package",
        "glimpse-cache",
        "--all-targets",
        "--features",
        "shuttle",
        "--",
        "--deny",
        "warnings",
    ]))?;
    Ok(Outcome::Passed)
}

/// Runs rustdoc with warnings denied.
pub(crate) fn check_docs(workspace: &Workspace, _budget: Budget) -> Result<Outcome> {
    command::run(
        workspace
            .cargo()
            .args([
                "doc",
                "--workspace",
                "--no-deps",
                "--document-private-items",
            ])
            .env("RUSTDOCFLAGS", "--deny warnings"),
    )?;
    Ok(Outcome::Passed)
}

/// Runs `cargo deny`. The advisory check needs a database that is fetched with git and is not reachable from every
/// machine. The check is reported as a gap only if that fetch fails, and this gap is always allowed.
pub(crate) fn check_dependencies(workspace: &Workspace, _budget: Budget) -> Result<Outcome> {
    let deny = tools::cargo_deny(workspace)?;
    let check = |what: &[&str]| {
        let mut command = Command::new(&deny);
        command
            .current_dir(&workspace.root)
            .args(["--workspace", "check", "--hide-inclusion-graph"])
            .args(what);
        command
    };
    command::run(&mut check(&["licenses", "bans", "sources"]))?;

    let mut fetch = Command::new(&deny);
    fetch
        .current_dir(&workspace.root)
        .args(["fetch", "db"])
        .env("GIT_TERMINAL_PROMPT", "0");
    if !command::succeeds(&mut fetch) {
        return Ok(Outcome::gap(
            ADVISORIES,
            "their database could not be fetched",
        ));
    }
    command::run(&mut check(&["--disable-fetch", "advisories"]))?;
    Ok(Outcome::Passed)
}

/// Runs actionlint on the GitHub workflows. It passes their scripts to shellcheck.
pub(crate) fn check_workflows(workspace: &Workspace, _budget: Budget) -> Result<Outcome> {
    if !tools::has_micromamba() {
        return Ok(Outcome::gap("workflows", "micromamba is not on the PATH"));
    }
    tools::ensure_program("shellcheck", "shellcheck")?;
    let conda =
        consumers::install_conda_packages(workspace, "conda-actionlint", &["actionlint=1.7.12"])?;
    command::run(Command::new(conda.join("bin/actionlint")).current_dir(&workspace.root))?;
    Ok(Outcome::Passed)
}
