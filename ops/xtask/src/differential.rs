//! Stage `differential`: sends the same generated requests to Glance and to a node, and compares the responses.
//!
//! `tests/differential` contains the generator and the list of intended differences. The stage also replicates images
//! from and to Glance, and runs `glimpse image` and the load harness against Glance, because they must work with any
//! Image API service.

use std::process::Command;

use anyhow::Result;

use crate::{
    command, rust_tests,
    stage::{Budget, Outcome},
    tools,
    workspace::Workspace,
};

/// Additional seeds that `--full` runs. Only the first seed, which is the script's default, must trigger every entry of
/// `differences.toml`.
const MORE_SEEDS: std::ops::RangeInclusive<u32> = 2..=10;

/// Installs Glance under the target directory and runs the comparison.
pub(crate) fn run(workspace: &Workspace, budget: Budget) -> Result<Outcome> {
    workspace.build()?;
    let venv = tools::glance_venv(workspace)?;
    let work = workspace.folder("differential")?;
    let compare = |seed: Option<u32>| {
        let mut script = Command::new("python3");
        script
            .arg(workspace.path("tests/differential/run.py"))
            .arg("--node")
            .arg(workspace.binary())
            .arg("--venv")
            .arg(&venv)
            .arg("--work")
            .arg(&work);
        if let Some(seed) = seed {
            script.args(["--seed", &seed.to_string()]);
        }
        command::run(&mut script)
    };
    compare(None)?;
    if budget == Budget::Full {
        for seed in MORE_SEEDS {
            compare(Some(seed))?;
        }
    }
    let mut client = Command::new("python3");
    client
        .arg(workspace.path("tests/differential/client.py"))
        .arg(workspace.binary())
        .arg(&venv)
        .arg(&work);
    command::run(&mut client)?;
    let mut replicate = rust_tests::black_box_command(workspace);
    replicate
        .args(["--test", "replicate", "--", "--include-ignored"])
        .env("GLIMPSE_REFERENCE", &venv);
    if budget == Budget::Full {
        replicate.env("GLIMPSE_IMAGES", "500");
    }
    command::run_tests(&mut replicate, 1, &[])?;
    let mut libraries = rust_tests::black_box_command(workspace);
    libraries
        .args(["--test", "libraries", "--", "--include-ignored"])
        .env("GLIMPSE_REFERENCE", &venv);
    command::run_tests(&mut libraries, 3, &[])?;
    workspace.build_harness()?;
    let mut load = Command::new("python3");
    load.arg(workspace.path("tests/differential/load.py"))
        .arg("--bench")
        .arg(workspace.harness_binary())
        .arg("--venv")
        .arg(&venv)
        .arg("--work")
        .arg(&work);
    command::run(&mut load)?;
    Ok(Outcome::Passed)
}

/// Stage `authorization`: checks that a node never allows what Glance refuses (`tests/authorization`).
pub(crate) fn run_authorization_stage(workspace: &Workspace, _budget: Budget) -> Result<Outcome> {
    workspace.build()?;
    let mut script = Command::new("python3");
    script
        .arg(workspace.path("tests/authorization/run.py"))
        .arg("--node")
        .arg(workspace.binary())
        .arg("--venv")
        .arg(tools::glance_venv(workspace)?)
        .arg("--work")
        .arg(workspace.folder("authorization")?);
    command::run(&mut script)?;
    Ok(Outcome::Passed)
}
