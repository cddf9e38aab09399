//! Stage `tempest`: Tempest's image tests against the node behind a real Keystone, with the settings of
//! the reference's own runs; `tests/tempest` has the scripts and the lists of tests that must pass.

use std::process::Command;

use crate::{
    command, database,
    stage::{Budget, Outcome},
    stores, tools,
    workspace::Workspace,
};

/// Installs Tempest and Keystone below the target directory and runs the three suites, against three nodes what does
/// not need one; each with its registry in another home.
/// `--full`: that against one node, too, all in every home, and the first suite spread over nodes and the reference on one MariaDB.
pub(crate) fn run(workspace: &Workspace, budget: Budget) -> Result<Outcome, String> {
    workspace.build()?;
    let path = match tools::qemu(workspace) {
        Ok(path) => path,
        Err(why) => return Ok(Outcome::Gaps(vec![("qemu", why)])),
    };
    let tempest = tools::tempest(workspace)?;
    let keystone = tools::keystone(workspace)?;
    let run = |servers: &str, options: &[&str]| {
        let database = database::mariadb(workspace, servers)?;
        let mut script = Command::new(&tempest);
        script
            .arg(workspace.path("tests/tempest/run.py"))
            .arg("--node")
            .arg(workspace.binary())
            .arg("--keystone")
            .arg(&keystone)
            .arg("--work")
            .arg(workspace.folder("tempest")?)
            .args(options)
            .envs(stores::variables(workspace)?)
            .envs(database.variables.clone())
            .env("PATH", &path);
        command::run(&mut script)
    };
    if budget == Budget::Full {
        run("1", &["--registry", "replicated", "--alone"])?;
        for (servers, home) in [("1", "sqlite"), ("1", "mysql"), ("3", "mysql")] {
            run(servers, &["--registry", home])?;
        }
        let reference = tools::reference(workspace)?.display().to_string();
        run(
            "1",
            &[
                "--registry",
                "mysql",
                "--suite",
                "tempest",
                "--beside",
                &reference,
            ],
        )?;
    } else {
        run("1", &[])?;
    }
    Ok(Outcome::Passed)
}
