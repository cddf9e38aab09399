//! Stage `tempest`: Tempest's image tests against the node behind a real Keystone.
//! `tests/tempest` has the scripts and the lists of tests that must pass.

use std::process::Command;

use anyhow::Result;

use crate::{
    command, database,
    stage::{Budget, Outcome},
    stores, tools,
    workspace::Workspace,
};

/// Runs each suite of `tests/tempest/run.py` on its usual metadata backend. `--full` runs them on every backend and on a
/// single node, and spreads the strict suite over nodes and Glance on one MariaDB.
pub(crate) fn run(workspace: &Workspace, budget: Budget) -> Result<Outcome> {
    workspace.build()?;
    let path = match tools::ensure_qemu(workspace) {
        Ok(path) => path,
        Err(error) => return Ok(Outcome::Gaps(vec![("qemu", format!("{error:#}"))])),
    };
    let tempest = tools::ensure_tempest(workspace)?;
    let keystone = tools::ensure_keystone(workspace)?;
    let run = |servers: &str, options: &[&str]| {
        let database = database::start_mariadb(workspace, servers)?;
        let stores = stores::start(workspace)?;
        let mut script = Command::new(&tempest);
        script
            .arg(workspace.path("tests/tempest/run.py"))
            .arg("--node")
            .arg(workspace.binary())
            .arg("--keystone")
            .arg(&keystone)
            .arg("--work")
            .arg(workspace.empty_folder("tempest")?)
            .args(options)
            .envs(stores.variables.clone())
            .envs(database.variables.clone())
            .env("PATH", &path);
        command::run(&mut script)
    };
    if budget == Budget::Full {
        run("1", &["--registry", "replicated", "--alone"])?;
        for (servers, home) in [("1", "sqlite"), ("1", "mysql"), ("3", "mysql")] {
            run(servers, &["--registry", home])?;
        }
        let reference = tools::glance_venv(workspace)?.display().to_string();
        run(
            "1",
            &[
                "--suite=tempest",
                "--registry=mysql",
                "--beside",
                &reference,
            ],
        )?;
    } else {
        run("1", &[])?;
    }
    Ok(Outcome::Passed)
}
