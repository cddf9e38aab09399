//! The `upgrade` stages: a cluster whose nodes are upgraded one by one from an earlier commit to this build.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, Result, bail};

use crate::{
    command, git, rust_tests,
    stage::{Budget, Outcome},
    tools,
    workspace::Workspace,
};

const RELEASE_8C8FE7E: &str = "8c8fe7e378fcf968429fe38224b36cc19ea951a2";
const RELEASE_A56125F0: &str = "a56125f051d064c459477d70295593ab1496a33c";
const RELEASE_8CB8618E: &str = "8cb8618e8c6a4ce8f9918b40b725dd16936d59f4";

/// The release from which stage `package` upgrades.
pub(crate) const LAST_RELEASE: &str = RELEASE_8CB8618E;

/// Replaces the profiles of an earlier commit. At level 0, jemalloc's build script would choose level 3.
const QUICK_PROFILE: &str =
    "[profile.dev]\ndebug = false\npackage.tikv-jemalloc-sys.opt-level = 1\n";

/// A commit with a lower feature level. In a cluster with that version, this build must refuse newer commands.
const LOWER_FEATURE_LEVEL: &str = "705e9ad131ab3bc6f0249ff4ce41f2416948117a";

/// Selects the API tests that run against every release.
const EVERY_RELEASE: &str = "upgrade::from_release";

/// Selects the tests that run against a56125f0 and every later release.
const SINCE_A56125F0: &str = "upgrade::since_a56125f0";

/// Selects the tests that run against 8cb8618e and every later release.
const SINCE_8CB8618E: &str = "upgrade::since_8cb8618e";

pub(crate) fn from_8c8fe7e(workspace: &Workspace, _budget: Budget) -> Result<Outcome> {
    with_binary(workspace, RELEASE_8C8FE7E, |before| {
        let filters = [EVERY_RELEASE, "upgrade::from_8c8fe7e"];
        run_tests(workspace, before, "api", &filters)?;
        Ok(Outcome::Passed)
    })
}

pub(crate) fn from_a56125f0(workspace: &Workspace, _budget: Budget) -> Result<Outcome> {
    with_binary(workspace, RELEASE_A56125F0, |before| {
        run_tests(workspace, before, "api", &[EVERY_RELEASE, SINCE_A56125F0])?;
        run_mount_tests(workspace, before, &[SINCE_A56125F0])
    })
}

pub(crate) fn from_8cb8618e(workspace: &Workspace, _budget: Budget) -> Result<Outcome> {
    with_binary(workspace, RELEASE_8CB8618E, |before| {
        let filters = [EVERY_RELEASE, SINCE_A56125F0, SINCE_8CB8618E];
        run_tests(workspace, before, "api", &filters)?;
        run_mount_tests(workspace, before, &[SINCE_A56125F0, SINCE_8CB8618E])
    })
}

pub(crate) fn from_lower_feature_level(workspace: &Workspace, _budget: Budget) -> Result<Outcome> {
    with_binary(workspace, LOWER_FEATURE_LEVEL, |before| {
        let filters = ["upgrade::from_lower_feature_level"];
        run_tests(workspace, before, "api", &filters)?;
        Ok(Outcome::Passed)
    })
}

/// Builds `commit` and this checkout, and calls `test` with the binary of `commit`.
pub(crate) fn with_binary(
    workspace: &Workspace,
    commit: &str,
    test: impl FnOnce(&Path) -> Result<Outcome>,
) -> Result<Outcome> {
    if !git::has_commit(&workspace.root, commit) {
        let reason = format!("this checkout does not have commit {commit}");
        return Ok(Outcome::gap("history", &reason));
    }
    let before = build(workspace, commit)?;
    workspace.build()?;
    let version = |program: &Path| command::output(Command::new(program).arg("-V"));
    if version(&before)? == version(&workspace.binary())? {
        bail!("this build has the same version as {commit}");
    }
    test(&before)
}

fn run_mount_tests(workspace: &Workspace, before: &Path, filters: &[&str]) -> Result<Outcome> {
    if !tools::can_mount_fuse() {
        return Ok(Outcome::gap("nova", "the mount needs root and FUSE"));
    }
    tools::ensure_program("qemu-img", "qemu-utils")?;
    run_tests(workspace, before, "nova", filters)?;
    Ok(Outcome::Passed)
}

/// Runs the tests of one test binary that `filters` select. Each filter must select a test.
fn run_tests(workspace: &Workspace, before: &Path, program: &str, filters: &[&str]) -> Result<()> {
    let mut tests = rust_tests::black_box_command(workspace);
    tests
        .args(["--test", program, "--", "--ignored", "--show-output"])
        .args(filters)
        .env("GLIMPSE_BEFORE", before);
    command::run_tests(&mut tests, 1, filters)
}

/// Builds an earlier commit once, without optimization. Earlier commits share a target directory for their dependencies.
fn build(workspace: &Workspace, commit: &str) -> Result<PathBuf> {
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
        .args(["build", "--quiet", "--bin", "glimpse"])
        .arg("--target-dir")
        .arg(folder.join("build"))
        .env("CARGO_INCREMENTAL", "0");
    command::run(&mut cargo)?;
    // Copied and then renamed, so that an interrupted run leaves no partial binary under the final name.
    let (built, copy) = (folder.join("build/debug/glimpse"), folder.join("new"));
    fs::copy(&built, &copy)
        .and_then(|_| fs::rename(&copy, &binary))
        .with_context(|| built.display().to_string())?;
    fs::remove_dir_all(&source).ok();
    Ok(binary)
}

/// Checks `commit` out into `source`, without its build profiles.
fn check_out(root: &Path, commit: &str, source: &Path) -> Result<()> {
    // An interrupted run may have left a checkout behind.
    if source.exists() {
        fs::remove_dir_all(source).with_context(|| source.display().to_string())?;
    }
    let mut clone = git::command(root);
    clone.args(["clone", "--quiet", "--shared", "--no-checkout", "."]);
    command::run(clone.arg(source))?;
    command::run(
        git::command(source).args(["checkout", "--quiet", "--force", "--detach", commit]),
    )?;
    let manifest = source.join("Cargo.toml");
    let changed = fs::read_to_string(&manifest).and_then(|text| {
        let without_profiles = text.split("[profile.").next().unwrap_or_default();
        fs::write(&manifest, format!("{without_profiles}{QUICK_PROFILE}"))
    });
    changed.with_context(|| manifest.display().to_string())
}
