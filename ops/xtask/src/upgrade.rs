//! Stage `upgrade`: a cluster whose nodes are updated one by one, from an earlier program to this one.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use crate::{
    command, rust_tests,
    stage::{Budget, Outcome},
    workspace::Workspace,
};

/// The commit of the earlier program: the last one that clusters may run whose nodes are updated to this one.
const BEFORE: &str = "705e9ad131ab3bc6f0249ff4ce41f2416948117a";

/// What it says of itself here.
const VERSION: &str = "0.0.1";

/// Builds the earlier program and runs both as one cluster.
pub(crate) fn run(workspace: &Workspace, _budget: Budget) -> Result<Outcome, String> {
    if !has_history(workspace) {
        let why = format!("this checkout does not have commit {BEFORE}");
        return Ok(Outcome::Gaps(vec![("history", why)]));
    }
    let before = before(workspace)?;
    workspace.build()?;
    for (program, is_before) in [(&before, true), (&workspace.binary(), false)] {
        let told = command::output(Command::new(program).arg("--version"))?;
        if told.contains(VERSION) != is_before {
            return Err(format!("{} is {}", program.display(), told.trim()));
        }
    }
    let mut both = rust_tests::black_box(workspace);
    both.args(["--test", "api", "--", "upgrade::", "--include-ignored"])
        .env("GLIMPSE_BEFORE", before);
    command::run_tests(&mut both, 1, &[])?;
    Ok(Outcome::Passed)
}

fn has_history(workspace: &Workspace) -> bool {
    let commit = format!("{BEFORE}^{{commit}}");
    command::succeeds(git(&workspace.root).args(["cat-file", "-e", &commit]))
}

/// The earlier program, built once: in a target directory of its own, since other stages run meanwhile, and without
/// optimization, since it is given little to do.
pub(crate) fn before(workspace: &Workspace) -> Result<PathBuf, String> {
    let _alone = workspace.lock("before")?;
    let folder = workspace.folder("before")?;
    let (source, binary) = (folder.join("source"), folder.join(BEFORE));
    if binary.exists() {
        return Ok(binary);
    }
    // What is there was not built to its end, and is perhaps of a checkout that is gone.
    if source.exists() {
        fs::remove_dir_all(&source).map_err(|error| format!("{}: {error}", source.display()))?;
    }
    let mut clone = git(&workspace.root);
    clone.args(["clone", "--quiet", "--shared", "--no-checkout", "."]);
    command::run(clone.arg(&source))?;
    command::run(git(&source).args(["checkout", "--quiet", "--force", "--detach", BEFORE]))?;
    let manifest = source.join("Cargo.toml");
    let changed = fs::read_to_string(&manifest).and_then(|text| {
        let text = text.replacen("version = \"0.1.0\"", &format!("version = {VERSION:?}"), 1);
        let without_profiles = text.split("[profile.").next().unwrap_or_default();
        fs::write(
            &manifest,
            format!("{without_profiles}[profile.dev]\ndebug = false\n"),
        )
    });
    changed.map_err(|error| format!("{}: {error}", manifest.display()))?;
    let mut cargo = workspace.cargo();
    cargo.current_dir(&source).args([
        "build",
        "--quiet",
        "--bin",
        "glimpse",
        "--target-dir",
        "target",
    ]);
    command::run(&mut cargo)?;
    let built = source.join("target/debug/glimpse");
    // In two steps, so that half a program never has its name.
    let new = folder.join("new");
    fs::copy(&built, &new)
        .and_then(|_| fs::rename(&new, &binary))
        .map_err(|error| format!("{}: {error}", built.display()))?;
    fs::remove_dir_all(&source).ok();
    Ok(binary)
}

fn git(folder: &Path) -> Command {
    let mut git = Command::new("git");
    git.arg("-C").arg(folder);
    git
}
