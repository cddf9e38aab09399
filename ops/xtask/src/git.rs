//! Git queries about a checkout.

use std::{path::Path, process::Command};

use anyhow::Result;

use crate::command;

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
    if changes.is_empty() && root.join(".git").exists() {
        head(root)
    } else {
        None
    }
}

/// Whether the repository has this commit. A shallow clone may not.
pub(crate) fn has_commit(root: &Path, commit: &str) -> bool {
    command::succeeds(command(root).args(["cat-file", "-e", &format!("{commit}^{{commit}}")]))
}

/// Whether the clone lacks older commits.
pub(crate) fn is_shallow(root: &Path) -> bool {
    output_line(root, &["rev-parse", "--is-shallow-repository"])
        .is_some_and(|output| output == "true")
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
    let output = command::output(command(root).args(list))?;
    Ok(output.split_terminator('\0').map(str::to_owned).collect())
}

fn output_line(root: &Path, arguments: &[&str]) -> Option<String> {
    let output = command::output(command(root).args(arguments)).ok()?;
    output.lines().next().map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn git(root: &Path, arguments: &[&str]) {
        let mut git = command(root);
        git.args(["-c", "user.name=test", "-c", "user.email=test@example.org"])
            .args(arguments)
            .env("GIT_CONFIG_GLOBAL", "/dev/null");
        command::output(&mut git).unwrap();
    }

    #[test]
    #[ignore = "needs git: cargo xtask test --stage tools"]
    fn checkout_with_a_new_or_changed_file_is_not_clean() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path();
        git(root, &["init"]);
        git(root, &["commit", "--allow-empty", "--message=first"]);
        assert_eq!(clean_head(root).unwrap(), head(root).unwrap());

        std::fs::write(root.join("file"), "new").unwrap();
        assert_eq!(clean_head(root), None);
        git(root, &["add", "file"]);
        git(root, &["commit", "--message=second"]);
        assert!(clean_head(root).is_some());

        std::fs::write(root.join("file"), "changed").unwrap();
        assert_eq!(clean_head(root), None);
    }
}
