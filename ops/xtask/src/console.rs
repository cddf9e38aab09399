//! Stage `console`, which tests the web console in Chromium, and the linters of the console's JavaScript.

use std::{path::PathBuf, process::Command};

use anyhow::{Context as _, Result};

use crate::{
    command,
    stage::{Budget, Outcome},
    tools,
    workspace::Workspace,
};

/// npm packages: the type checker, the linter and its recommended rules.
const LINTERS: [&str; 3] = ["typescript@5.9.3", "eslint@9.39.5", "@eslint/js@9.39.5"];

/// Runs `tests/console` against three nodes and an edge. A missing browser is reported as a gap.
pub(crate) fn run(workspace: &Workspace, budget: Budget) -> Result<Outcome> {
    if let Err(error) = tools::ensure_browser() {
        return Ok(Outcome::gap("browser", &format!("{error:#}")));
    }
    workspace.build()?;
    let mut checks = Command::new(tools::ensure_clients(workspace)?.join("python"));
    checks.arg(workspace.path("tests/console/run.py"));
    checks.arg("--binary").arg(workspace.binary());
    checks.arg("--dir").arg(workspace.folder("console")?);
    checks.args(budget.select((None, Some("--full"))));
    command::run_capturing_stderr(&mut checks)?;
    Ok(Outcome::Passed)
}

/// Checks the JSDoc types with `tsc`, and the code with ESLint.
pub(crate) fn lint(workspace: &Workspace) -> Result<()> {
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

/// Installs the linters under the target directory if necessary, and returns their `node_modules` directory.
fn install_linters(workspace: &Workspace) -> Result<PathBuf> {
    let _alone = workspace.lock("npm-linters")?;
    tools::ensure_program("npm", "npm")?;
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
