//! The `cloud` stages: the scenarios of `tests/cloud` in a real OpenStack cloud whose image service is Glimpse.

use std::process::Command;

use anyhow::Result;

use crate::{
    command,
    stage::{Budget, Outcome},
    tools,
    workspace::Workspace,
};

const TEMPEST: &str = "test_tempest.py";
const LIFE: &str = "test_life.py";
const OUTAGES: &str = "test_outages.py";

pub(crate) fn run_tempest_stage(workspace: &Workspace, budget: Budget) -> Result<Outcome> {
    run(workspace, budget, "cloud-tempest", &[TEMPEST])
}

pub(crate) fn run_life_stage(workspace: &Workspace, budget: Budget) -> Result<Outcome> {
    run(workspace, budget, "cloud-life", &[LIFE])
}

pub(crate) fn run_outages_stage(workspace: &Workspace, budget: Budget) -> Result<Outcome> {
    let selection = [OUTAGES, "-k", "not guest"];
    run(workspace, budget, "cloud-outages", &selection)
}

pub(crate) fn run_guests_stage(workspace: &Workspace, budget: Budget) -> Result<Outcome> {
    run(workspace, budget, "cloud-guests", &[OUTAGES, "-k", "guest"])
}

/// Runs all other files, so that a new one is not left out.
pub(crate) fn run_manual_stage(workspace: &Workspace, budget: Budget) -> Result<Outcome> {
    let others = ["--ignore", TEMPEST, "--ignore", LIFE, "--ignore", OUTAGES];
    run(workspace, budget, "cloud-manual", &others)
}

/// Runs each selected scenario with one of Nova's concurrency backends; with `--full`, also the other combinations.
/// The logs stay in `folder`.
fn run(workspace: &Workspace, budget: Budget, folder: &str, selection: &[&str]) -> Result<Outcome> {
    if !tools::can_mount_fuse() || std::env::consts::ARCH != "x86_64" {
        return Ok(Outcome::gap("cloud", "it needs root, FUSE and x86-64"));
    }
    workspace.build()?;
    let mut script = Command::new(workspace.path("tests/cloud/run.sh"));
    script
        .arg("test")
        .arg(workspace.binary())
        .args(selection)
        .env("CLOUD_STATE", workspace.folder(folder)?);
    if budget == Budget::Full {
        script.arg("--full");
    }
    command::run(&mut script)?;
    Ok(Outcome::Passed)
}
