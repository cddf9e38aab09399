//! Stage `history`: switches clouds that real releases of Glance have used to Glimpse, and back (`tests/history`).

use std::{path::Path, process::Command};

use anyhow::Result;

use crate::{
    command,
    stage::{Budget, Outcome},
    tools,
    workspace::Workspace,
};

/// The virtual environments of the older releases of Glance, and their PyPI packages, one on each line.
const OLDER_RELEASES: [(&str, &str); 2] = [
    (
        "venv-glance-28",
        include_str!("../../../tests/history/glance-28.txt"),
    ),
    (
        "venv-glance-30",
        include_str!("../../../tests/history/glance-30.txt"),
    ),
];

/// Installs Keystone and each release of Glance, and runs the histories. The script starts its own servers.
pub(crate) fn run(workspace: &Workspace, budget: Budget) -> Result<Outcome> {
    workspace.build()?;

    // The script finds these environments in the directory of --tools.
    tools::ensure_keystone(workspace)?;
    for (name, packages) in OLDER_RELEASES {
        let packages: Vec<&str> = packages.lines().collect();
        tools::venv_from(workspace, Path::new("python3"), name, &packages)?;
    }

    let mut script = Command::new(tools::glance_venv(workspace)?.join("bin/python"));
    script
        .arg(workspace.path("tests/history/run.py"))
        .arg("--node")
        .arg(workspace.binary())
        .arg("--tools")
        .arg(&workspace.target)
        .arg("--work")
        .arg(workspace.empty_folder("history")?);
    if budget == Budget::Full {
        script.arg("--full");
    }
    command::run(&mut script)?;
    Ok(Outcome::Passed)
}
