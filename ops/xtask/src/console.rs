//! Stage `console`, which tests the web console in Chromium, and the linters of the console's JavaScript.

use std::{path::PathBuf, process::Command};

use anyhow::{Context as _, Result, bail};

use crate::{
    command,
    stage::{Budget, Outcome},
    tools,
    workspace::Workspace,
};

/// npm packages: the type checker, the linter and its recommended rules.
const LINTERS: [&str; 3] = ["typescript@7.1.2", "eslint@10.17.0", "@eslint/js@10.0.1"];

/// The oldest major version of Node.js that may run the linters.
const MIN_NODE_VERSION: u32 = 26;

/// Runs `tests/console` against three nodes and an edge, and then against further edges, one of them in front of
/// Glance. A missing browser is reported as a gap.
pub(crate) fn run(workspace: &Workspace, budget: Budget) -> Result<Outcome> {
    if let Err(error) = tools::ensure_browser() {
        return Ok(Outcome::gap("browser", &format!("{error:#}")));
    }
    workspace.build()?;
    let python = tools::ensure_clients(workspace)?.join("python");
    let mut checks = Command::new(&python);
    checks.arg(workspace.path("tests/console/run.py"));
    checks.arg("--binary").arg(workspace.binary());
    checks.arg("--dir").arg(workspace.folder("console")?);
    checks.args(budget.select((None, Some("--full"))));
    command::run_capturing_stderr(&mut checks)?;

    let mut edges = Command::new(&python);
    edges.arg(workspace.path("tests/console/edges.py"));
    edges.arg("--binary").arg(workspace.binary());
    edges.arg("--glance").arg(tools::glance_venv(workspace)?);
    edges.arg("--dir").arg(workspace.folder("console-edges")?);
    command::run_capturing_stderr(&mut edges)?;
    Ok(Outcome::Passed)
}

/// Checks the JSDoc types with `tsc`, and the code with ESLint.
pub(crate) fn lint(workspace: &Workspace) -> Result<()> {
    check_node_version(command::output(Command::new("node").arg("--version")))?;
    let modules = install_linters(workspace)?;
    for (program, arguments) in [("tsc", "--project ."), ("eslint", "--max-warnings=0 .")] {
        command::run(
            Command::new(modules.join(".bin").join(program))
                .args(arguments.split(' '))
                .current_dir(workspace.path("node/http/console"))
                .env("NODE_PATH", &modules),
        )?;
    }
    Ok(())
}

/// Fails unless the output of `node --version` names a supported version. Debian's package is too old to be installed
/// instead.
fn check_node_version(output: Result<String>) -> Result<()> {
    let advice =
        format!("install Node.js {MIN_NODE_VERSION} or later, with npm, for the console's linters");
    let output = output.with_context(|| advice.clone())?;
    let version = output.trim();
    let major = version
        .trim_start_matches('v')
        .split('.')
        .next()
        .and_then(|major| major.parse::<u32>().ok());
    if major.is_none_or(|major| major < MIN_NODE_VERSION) {
        bail!("{advice}: `node --version` prints {version:?}");
    }
    Ok(())
}

/// Installs the linters under the target directory if necessary, and returns their `node_modules` directory.
fn install_linters(workspace: &Workspace) -> Result<PathBuf> {
    let _alone = workspace.lock("npm-linters")?;
    let folder = workspace.folder("npm-linters")?;
    let installed = folder.join("installed");
    let wanted = LINTERS.join("\n");
    if std::fs::read_to_string(&installed).ok().as_ref() != Some(&wanted) {
        command::run(
            Command::new("npm")
                .args(["install", "--no-package-lock", "--ignore-scripts"])
                .args(["--no-audit", "--no-fund", "--prefix"])
                .arg(&folder)
                .args(LINTERS),
        )?;
        std::fs::write(&installed, wanted).with_context(|| installed.display().to_string())?;
    }
    Ok(folder.join("node_modules"))
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    #[test]
    fn current_and_later_node_versions_are_accepted() {
        for version in ["v26.0.0\n", "v100.1.0\n"] {
            check_node_version(Ok(version.to_owned())).unwrap();
        }
    }

    #[test]
    fn old_or_missing_node_is_refused_with_advice() {
        for (output, cause) in [
            (Ok("v25.9.0\n".to_owned()), "v25.9.0"),
            (Ok("unknown\n".to_owned()), "unknown"),
            (Err(anyhow!("cannot start node")), "cannot start node"),
        ] {
            let error = format!("{:#}", check_node_version(output).unwrap_err());
            assert!(error.starts_with("install Node.js 26 or later"), "{error}");
            assert!(error.contains(cause), "{error}");
        }
    }
}
