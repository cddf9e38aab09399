//! Identifies this build by its version, its commit and its feature level.
//!
//! The binary passes the commit in at startup. If this crate were compiled with it, each commit would rebuild most of
//! the workspace.

use std::sync::OnceLock;

use crate::formats::FEATURES;

/// The version of this build.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

static COMMIT: OnceLock<&'static str> = OnceLock::new();

/// Records the commit that the binary was built from. Only the first call has an effect.
pub fn set_build_commit(commit: &'static str) {
    COMMIT.get_or_init(|| commit);
}

/// Returns the abbreviated commit, if the build knows it.
pub fn commit() -> Option<&'static str> {
    COMMIT.get().copied()
}

/// Returns the text that `--version` prints after the program's name.
pub fn description() -> String {
    let commit = commit().map_or(String::new(), |commit| format!("commit {commit}, "));
    format!("{VERSION} ({commit}feature level {FEATURES})")
}

/// Returns `VERSION+COMMIT`, or only the version if the commit is unknown. A node's record in the registry has this
/// form, which every release can read.
pub fn join_version_and_commit(version: &str, commit: Option<&str>) -> String {
    commit.map_or_else(
        || version.to_owned(),
        |commit| format!("{version}+{commit}"),
    )
}

/// Splits the result of [`join_version_and_commit`] into the version and the commit.
pub fn split_version_and_commit(joined: &str) -> (String, Option<String>) {
    match joined.split_once('+') {
        Some((version, commit)) => (version.to_owned(), Some(commit.to_owned())),
        None => (joined.to_owned(), None),
    }
}
