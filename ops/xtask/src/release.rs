//! `cargo xtask release`, which builds the binaries of a release. `ops/package/release.py` writes the files.
//!
//! The command runs no tests. The GitHub workflow starts it only after every job has passed.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use clap::Args;

use crate::{
    command, git, lint, package,
    stage::{Budget, Outcome},
    tools,
    workspace::Workspace,
};

/// The version of every crate in the workspace.
const VERSION: &str = env!("CARGO_PKG_VERSION");

#[derive(Args)]
pub(crate) struct Release {
    /// The packager, as `NAME <ADDRESS>` [default: the author of the commit]
    #[arg(long, value_name = "TEXT")]
    maintainer: Option<String>,
}

/// Writes the release to `releases/VERSION` under the target directory.
pub(crate) fn build(options: &Release) -> Result<()> {
    let workspace = Workspace::find()?;
    let commit = git::clean_head(&workspace.root)
        .context("a release needs a git checkout without uncommitted changes or untracked files")?;

    // Find what is missing before the long build.
    let output = workspace.folder("releases")?.join(VERSION);
    ensure!(
        !output.exists(),
        "{} already exists; raise the version, or delete the directory if it was never published",
        output.display()
    );
    ensure!(
        tools::is_root() && tools::has_micromamba(),
        "a release needs root, and micromamba on the PATH"
    );
    let mut script = Command::new("python3");
    script.arg(workspace.path("ops/package/release.py"));
    package::add_release_tools(&workspace, &mut script)?;
    let maintainer = match &options.maintainer {
        Some(maintainer) => maintainer.clone(),
        None => command::output(git::command(&workspace.root).args([
            "log",
            "-1",
            "--format=%aN <%aE>",
        ]))?,
    };

    // New advisories appear without a change to the code, so an earlier run of stage `lint-deny` is not enough.
    let unchecked = match lint::check_dependencies(&workspace, Budget::Standard)? {
        Outcome::Passed => Vec::new(),
        Outcome::Gaps(gaps) => gaps,
    };

    // Cargo tells this checkout's crates from those of another only by file times, so none of them is reused.
    command::run(
        workspace
            .cargo()
            .args(["clean", "--workspace", "--profile=dist"]),
    )?;
    workspace.build_dist()?;
    let harness = workspace.build_dist_harness()?;
    ensure!(
        git::clean_head(&workspace.root) == Some(commit),
        "the checkout changed during the build"
    );

    script.arg("--binary").arg(workspace.dist_binary());
    script.arg("--harness").arg(harness);
    script.arg("--output").arg(&output);
    script.arg("--maintainer").arg(maintainer.trim());
    for (check, reason) in &unchecked {
        script.arg(format!("--unchecked={check}: {reason}"));
    }
    command::run(&mut script)?;

    for (check, reason) in &unchecked {
        println!("NOT CHECKED: {check}: {reason}");
    }
    println!("No tests were run. Publish these files only if every job has passed at this commit.");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chart_has_the_workspace_version() {
        let chart = include_str!("../../helm/glimpse/Chart.yaml");
        assert!(chart.contains(&format!(
            "\nversion: {VERSION}\nappVersion: \"{VERSION}\"\n"
        )));
    }
}
