//! Stage `upgrade`: a cluster whose nodes are upgraded one by one from the last release to this build.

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

/// The commit of 0.3.0, from which the stages `upgrade` and `package` upgrade.
pub(crate) const LAST_RELEASE: &str = "3c8431c5b42191afc9eb961c71dcc6a05f6c9a7e";

/// Replaces the profiles of the release. At level 0, jemalloc's build script would choose level 3.
const QUICK_PROFILE: &str =
    "[profile.dev]\ndebug = false\npackage.tikv-jemalloc-sys.opt-level = 1\n";

pub(crate) fn run(workspace: &Workspace, _budget: Budget) -> Result<Outcome> {
    workspace.build()?;
    let Some(before) = last_release_binary(workspace)? else {
        return Ok(missing_release());
    };
    tools::ensure_program("sqlite3", "sqlite3")?;
    run_tests(
        workspace,
        &before,
        "api",
        &["cluster::upgrade::", "edge::upgrade::"],
    )?;

    if !tools::can_mount_fuse() {
        return Ok(Outcome::gap("nova", "the mount needs root and FUSE"));
    }
    tools::ensure_program("qemu-img", "qemu-utils")?;
    run_tests(workspace, &before, "nova", &["upgrade::"])?;
    Ok(Outcome::Passed)
}

/// Returns the binary of the last release, or `None` if the clone lacks its commit. This checkout must have been built.
pub(crate) fn last_release_binary(workspace: &Workspace) -> Result<Option<PathBuf>> {
    if !git::has_commit(&workspace.root, LAST_RELEASE) {
        return Ok(None);
    }
    let before = build(workspace)?;
    let version = |program: &Path| command::output(Command::new(program).arg("-V"));
    if version(&before)? == version(&workspace.binary())? {
        bail!("this build has the same version as {LAST_RELEASE}");
    }
    Ok(Some(before))
}

/// The outcome of a stage that needs the last release in a clone that lacks it.
pub(crate) fn missing_release() -> Outcome {
    let reason = format!("this checkout does not have commit {LAST_RELEASE}");
    Outcome::gap("history", &reason)
}

/// Runs the tests of one test binary that `filters` select. Each filter must select a test.
fn run_tests(workspace: &Workspace, before: &Path, program: &str, filters: &[&str]) -> Result<()> {
    let mut tests = rust_tests::black_box_command(workspace);
    tests
        .args(["--test", program, "--", "--ignored", "--show-output"])
        .args(filters)
        .env("GLIMPSE_BEFORE", before)
        .env("GLIMPSE_FAKETIME", tools::ensure_faketime()?);
    command::run_tests(&mut tests, 1, filters)
}

/// Builds the last release without optimization, and keeps its binary for later runs.
fn build(workspace: &Workspace) -> Result<PathBuf> {
    let _alone = workspace.lock("before")?;
    let folder = workspace.folder("before")?;
    let source = folder.join("source");
    let binary = folder.join(format!("glimpse-{LAST_RELEASE}"));
    if binary.exists() {
        return Ok(binary);
    }
    check_out(&workspace.root, LAST_RELEASE, &source)?;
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
