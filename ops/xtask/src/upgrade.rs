//! The `upgrade` stages: a cluster whose nodes are upgraded one by one from an earlier commit to this build.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use crate::{
    command, git, rust_tests,
    stage::{Budget, Outcome},
    workspace::Workspace,
};

/// The last release.
const RELEASE: &str = "8c8fe7e378fcf968429fe38224b36cc19ea951a2";

/// A commit with a lower feature level. In a cluster with that version, this build must refuse newer commands.
const LOWER_FEATURE_LEVEL: &str = "705e9ad131ab3bc6f0249ff4ce41f2416948117a";

/// The version number that earlier commits are built with, to distinguish them from this build.
const VERSION: &str = "0.0.1";

pub(crate) fn from_release(workspace: &Workspace, _budget: Budget) -> Result<Outcome, String> {
    run(workspace, RELEASE, "upgrade::from_the_last_release")
}

pub(crate) fn from_lower_feature_level(
    workspace: &Workspace,
    _budget: Budget,
) -> Result<Outcome, String> {
    run(
        workspace,
        LOWER_FEATURE_LEVEL,
        "upgrade::from_a_lower_feature_level",
    )
}

/// Builds `commit` and runs `test` with both binaries.
fn run(workspace: &Workspace, commit: &str, test: &str) -> Result<Outcome, String> {
    if !git::has_commit(&workspace.root, commit) {
        let reason = format!("this checkout does not have commit {commit}");
        return Ok(Outcome::gap("history", &reason));
    }
    let before = build(workspace, commit)?;
    workspace.build()?;
    for (program, is_before) in [(&before, true), (&workspace.binary(), false)] {
        let version = command::output(Command::new(program).arg("--version"))?;
        if version.contains(VERSION) != is_before {
            return Err(format!("{} is {}", program.display(), version.trim()));
        }
    }
    let mut both = rust_tests::black_box(workspace);
    both.args(["--test", "api", "--", test, "--ignored"])
        .env("GLIMPSE_BEFORE", before);
    command::run_tests(&mut both, 1, &[])?;
    Ok(Outcome::Passed)
}

/// Builds an earlier commit once, without optimization. Earlier commits share a target directory for their dependencies.
fn build(workspace: &Workspace, commit: &str) -> Result<PathBuf, String> {
    let _alone = workspace.lock("before")?;
    let folder = workspace.folder("before")?;
    let source = folder.join("source");
    let binary = folder.join(format!("glimpse-{commit}"));
    if binary.exists() {
        return Ok(binary);
    }
    check_out(&workspace.root, commit, &source)?;
    let mut cargo = workspace.cargo();
    cargo
        .current_dir(&source)
        .args(["build", "--quiet", "--bin", "glimpse", "--target-dir"])
        .arg(folder.join("build"))
        .env("CARGO_INCREMENTAL", "0");
    command::run(&mut cargo)?;
    // Copied and then renamed, so that an interrupted run leaves no partial binary under the final name.
    let (built, copy) = (folder.join("build/debug/glimpse"), folder.join("new"));
    fs::copy(&built, &copy)
        .and_then(|_| fs::rename(&copy, &binary))
        .map_err(|error| format!("{}: {error}", built.display()))?;
    fs::remove_dir_all(&source).ok();
    Ok(binary)
}

/// Checks `commit` out into `source`, with [`VERSION`] and without its build profiles.
fn check_out(root: &Path, commit: &str, source: &Path) -> Result<(), String> {
    // An interrupted run may have left a checkout behind.
    if source.exists() {
        fs::remove_dir_all(source).map_err(|error| format!("{}: {error}", source.display()))?;
    }
    let mut clone = git::command(root);
    clone.args(["clone", "--quiet", "--shared", "--no-checkout", "."]);
    command::run(clone.arg(source))?;
    command::run(
        git::command(source).args(["checkout", "--quiet", "--force", "--detach", commit]),
    )?;
    let manifest = source.join("Cargo.toml");
    let changed = fs::read_to_string(&manifest).and_then(|text| {
        let text = with_version(&text);
        let without_profiles = text.split("[profile.").next().unwrap_or_default();
        fs::write(
            &manifest,
            format!("{without_profiles}[profile.dev]\ndebug = false\n"),
        )
    });
    changed.map_err(|error| format!("{}: {error}", manifest.display()))
}

/// Replaces the workspace's version, which is the first line of the manifest that begins with `version`.
fn with_version(manifest: &str) -> String {
    let line = manifest.lines().find(|line| line.starts_with("version ="));
    line.map_or_else(
        || manifest.to_owned(),
        |line| manifest.replacen(line, &format!("version = {VERSION:?}"), 1),
    )
}
