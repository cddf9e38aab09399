//! The `upgrade` stages: a cluster whose nodes are upgraded one by one from an earlier commit to this build.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, Result, bail};

use crate::{command, git, rust_tests, stage::Outcome, tools, workspace::Workspace};

/// An earlier commit, and the name filters of the tests that run against it.
struct EarlierBuild {
    commit: &'static str,
    api_tests: &'static [&'static str],
    /// Empty for a build that has no mount.
    mount_tests: &'static [&'static str],
}

/// The releases, newest first, and a commit with a lower feature level. In a cluster with that commit, this build must
/// refuse newer commands.
const EARLIER_BUILDS: [EarlierBuild; 5] = [
    EarlierBuild {
        commit: "ea5db749a166cc83d2505cefe602fbc45e0a8c22",
        api_tests: &[EVERY_RELEASE, SINCE_A56125F0, SINCE_8CB8618E],
        mount_tests: &[SINCE_A56125F0, SINCE_8CB8618E],
    },
    EarlierBuild {
        commit: "8cb8618e8c6a4ce8f9918b40b725dd16936d59f4",
        api_tests: &[EVERY_RELEASE, SINCE_A56125F0, SINCE_8CB8618E],
        mount_tests: &[SINCE_A56125F0, SINCE_8CB8618E],
    },
    EarlierBuild {
        commit: "a56125f051d064c459477d70295593ab1496a33c",
        api_tests: &[EVERY_RELEASE, SINCE_A56125F0],
        mount_tests: &[SINCE_A56125F0],
    },
    EarlierBuild {
        commit: "8c8fe7e378fcf968429fe38224b36cc19ea951a2",
        api_tests: &[EVERY_RELEASE, "upgrade::from_8c8fe7e"],
        mount_tests: &[],
    },
    EarlierBuild {
        commit: "705e9ad131ab3bc6f0249ff4ce41f2416948117a",
        api_tests: &["upgrade::from_lower_feature_level"],
        mount_tests: &[],
    },
];

/// The release from which stage `package` upgrades.
pub(crate) const LAST_RELEASE: &str = EARLIER_BUILDS[0].commit;

/// Replaces the profiles of an earlier commit. At level 0, jemalloc's build script would choose level 3.
const QUICK_PROFILE: &str =
    "[profile.dev]\ndebug = false\npackage.tikv-jemalloc-sys.opt-level = 1\n";

/// Selects the API tests that run against every release.
const EVERY_RELEASE: &str = "upgrade::from_release";

/// Selects the tests that run against a56125f0 and every later release.
const SINCE_A56125F0: &str = "upgrade::since_a56125f0";

/// Selects the tests that run against 8cb8618e and every later release.
const SINCE_8CB8618E: &str = "upgrade::since_8cb8618e";

/// Runs the tests against the earlier build whose commit begins with `short_hash`.
pub(crate) fn run(workspace: &Workspace, short_hash: &str) -> Result<Outcome> {
    let earlier = EARLIER_BUILDS
        .iter()
        .find(|earlier| earlier.commit.starts_with(short_hash))
        .with_context(|| format!("EARLIER_BUILDS has no commit {short_hash}"))?;
    workspace.build()?;
    let Some(before) = build_earlier(workspace, earlier.commit)? else {
        return Ok(missing_commit(earlier.commit));
    };

    run_tests(workspace, &before, "api", earlier.api_tests)?;
    if earlier.mount_tests.is_empty() {
        return Ok(Outcome::Passed);
    }

    if !tools::can_mount_fuse() {
        return Ok(Outcome::gap("nova", "the mount needs root and FUSE"));
    }
    tools::ensure_program("qemu-img", "qemu-utils")?;
    run_tests(workspace, &before, "nova", earlier.mount_tests)?;
    Ok(Outcome::Passed)
}

/// Returns the binary of `commit`, or `None` if the clone lacks that commit. This checkout must have been built.
pub(crate) fn build_earlier(workspace: &Workspace, commit: &str) -> Result<Option<PathBuf>> {
    if !git::has_commit(&workspace.root, commit) {
        return Ok(None);
    }
    let before = build(workspace, commit)?;
    let version = |program: &Path| command::output(Command::new(program).arg("-V"));
    if version(&before)? == version(&workspace.binary())? {
        bail!("this build has the same version as {commit}");
    }
    Ok(Some(before))
}

/// The outcome of a stage that needs a commit which the clone lacks.
pub(crate) fn missing_commit(commit: &str) -> Outcome {
    let reason = format!("this checkout does not have commit {commit}");
    Outcome::gap("history", &reason)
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stages;

    #[test]
    fn every_earlier_build_has_a_stage() {
        let short_hashes: Vec<_> = stages::all()
            .filter_map(|stage| stage.name.strip_prefix("upgrade-"))
            .collect();
        assert_eq!(short_hashes.len(), EARLIER_BUILDS.len());
        for (earlier, short_hash) in EARLIER_BUILDS.iter().zip(short_hashes) {
            assert!(earlier.commit.starts_with(short_hash), "{short_hash}");
        }
    }
}
