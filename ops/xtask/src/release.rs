//! `cargo xtask release`, which decides whether this commit may be released, and stage `lint-workflows`.
//! `ops/package/release.py` writes the files.

use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;

use crate::{
    command, consumers, git, package, runner,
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
    require_passed_stages(&runner::unproven_stages(&workspace))?;
    let unchecked = runner::unchecked_parts(&workspace);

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

    // Cargo tells this checkout's crates from those of another only by file times, so none of them is reused.
    command::run(
        workspace
            .cargo()
            .args(["clean", "--workspace", "--profile=dist"]),
    )?;
    workspace.build_dist()?;
    ensure!(
        git::clean_head(&workspace.root) == Some(commit),
        "the checkout changed during the build"
    );

    script.arg("--binary").arg(workspace.dist_binary());
    script.arg("--output").arg(&output);
    script.arg("--maintainer").arg(maintainer.trim());
    for (check, reason) in &unchecked {
        script.arg(format!("--unchecked={check}: {reason}"));
    }
    command::run(&mut script)?;

    for (check, reason) in &unchecked {
        println!("NOT CHECKED: {check}: {reason}");
    }
    Ok(())
}

fn require_passed_stages(unproven: &[(&str, String)]) -> Result<()> {
    if unproven.is_empty() {
        return Ok(());
    }
    let lines: Vec<String> = unproven
        .iter()
        .map(|(stage, reason)| format!("  {stage}: {reason}"))
        .collect();
    bail!(
        "these stages have not passed at this commit:\n{}\nRun `cargo xtask test --all` first.",
        lines.join("\n")
    )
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_names_every_stage_that_has_not_passed() {
        assert!(require_passed_stages(&[]).is_ok());
        let unproven = [
            ("api", "failed".to_owned()),
            ("cloud", "never ran".to_owned()),
        ];
        let refusal = require_passed_stages(&unproven).unwrap_err().to_string();
        assert!(
            refusal.contains("  api: failed\n  cloud: never ran\n"),
            "{refusal}"
        );
    }

    #[test]
    fn chart_has_the_workspace_version() {
        let chart = include_str!("../../helm/glimpse/Chart.yaml");
        assert!(chart.contains(&format!(
            "\nversion: {VERSION}\nappVersion: \"{VERSION}\"\n"
        )));
    }
}
