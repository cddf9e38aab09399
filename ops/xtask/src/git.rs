//! Git queries about a checkout.

use std::{path::Path, process::Command};

use anyhow::Result;

use crate::command;

/// Without a better base, the commits made within this time before `HEAD` count as the change.
const RECENT_SECONDS: u64 = 6 * 3600;

/// A git command that runs in `folder`.
pub(crate) fn command(folder: &Path) -> Command {
    let mut git = Command::new("git");
    git.arg("-C").arg(folder);
    git
}

/// The checked-out commit, or `None` outside a repository.
pub(crate) fn head(root: &Path) -> Option<String> {
    output_line(root, &["rev-parse", "HEAD"])
}

/// The first eight digits of the checked-out commit's hash, for use as a seed.
pub(crate) fn head_number(root: &Path) -> Option<u32> {
    u32::from_str_radix(head(root)?.get(..8)?, 16).ok()
}

/// The checked-out commit, or `None` if a file differs from it or is new and not ignored.
pub(crate) fn clean_head(root: &Path) -> Option<String> {
    let status = ["status", "--porcelain", "--untracked-files=normal"];
    let changes = command::output(command(root).args(status)).ok()?;
    // Sources that were unpacked inside another repository have no commit of their own.
    head(root).filter(|_| changes.is_empty() && root.join(".git").exists())
}

/// Whether the repository has this commit. A shallow clone may not.
pub(crate) fn has_commit(root: &Path, commit: &str) -> bool {
    command::succeeds(command(root).args(["cat-file", "-e", &format!("{commit}^{{commit}}")]))
}

/// Whether the clone lacks older commits.
pub(crate) fn is_shallow(root: &Path) -> bool {
    output_line(root, &["rev-parse", "--is-shallow-repository"]).is_some_and(|it| it == "true")
}

/// Guesses the commit that the change under test started from: where the branch left `origin/main`, or else the last commit
/// before the recent ones. Returns `None` if the history does not reach that far.
pub(crate) fn guess_base_commit(root: &Path) -> Option<String> {
    let fork = output_line(root, &["merge-base", "HEAD", "origin/main"]);
    fork.filter(|fork| Some(fork) != head(root).as_ref())
        .or_else(|| {
            let time: u64 = output_line(root, &["log", "-1", "--format=%ct"])?
                .parse()
                .ok()?;
            let before = format!("--min-age={}", time.saturating_sub(RECENT_SECONDS));
            output_line(root, &["rev-list", "-1", "--first-parent", &before, "HEAD"])
        })
}

/// The files in which the work tree differs from `commit`, or `None` if the repository lacks that commit.
pub(crate) fn changed_since(root: &Path, commit: &str) -> Option<Vec<String>> {
    let diff = ["diff", "-z", "--name-only", "--no-renames", commit, "--"];
    output_paths(root, &diff).ok()
}

/// The files that are tracked, or new and not ignored.
pub(crate) fn files(root: &Path) -> Result<Vec<String>> {
    let list = [
        "ls-files",
        "-z",
        "--cached",
        "--others",
        "--exclude-standard",
    ];
    output_paths(root, &list)
}

fn output_paths(root: &Path, arguments: &[&str]) -> Result<Vec<String>> {
    let output = command::output(command(root).args(arguments))?;
    Ok(output.split_terminator('\0').map(str::to_owned).collect())
}

fn output_line(root: &Path, arguments: &[&str]) -> Option<String> {
    let output = command::output(command(root).args(arguments)).ok()?;
    output.lines().next().map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn git(root: &Path, hour: u64, arguments: &[&str]) {
        let mut git = command(root);
        git.args(["-c", "user.name=test", "-c", "user.email=test@example.org"])
            .args(arguments)
            .env("GIT_CONFIG_GLOBAL", "/dev/null")
            .env(
                "GIT_COMMITTER_DATE",
                format!("{} +0000", 1_700_000_000 + hour * 3600),
            );
        command::output(&mut git).unwrap();
    }

    fn commit(root: &Path, hour: u64, file: &str) {
        std::fs::write(root.join(file), file).unwrap();
        git(root, hour, &["add", file]);
        git(root, hour, &["commit", "--message", file]);
    }

    #[test]
    #[ignore = "needs git: cargo xtask test --stage tools"]
    fn changed_files_come_from_branch_or_recent_commits() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path();
        let change = || changed_since(root, &guess_base_commit(root)?);
        git(root, 0, &["init"]);
        commit(root, 0, "old");
        assert_eq!(change(), None);

        commit(root, 48, "first");
        commit(root, 49, "second");
        assert_eq!(change().unwrap(), ["first", "second"]);
        // In a fresh clone of the commit under test, origin/main is HEAD.
        git(
            root,
            49,
            &["update-ref", "refs/remotes/origin/main", "HEAD"],
        );
        assert_eq!(change().unwrap(), ["first", "second"]);

        commit(root, 50, "third");
        assert_eq!(change().unwrap(), ["third"]);
        assert_eq!(changed_since(root, &"1".repeat(40)), None);
    }
}
