//! Runs the cluster simulation (`node/workers/src/simulation`) with many seeds, and the thread interleaving tests of the cache.

use anyhow::Result;

use crate::{
    command, rust_tests,
    stage::{Budget, Outcome},
    workspace::Workspace,
};

/// Number of seeds for the cluster simulation: by default, and with `--full`.
const SEEDS: (u64, u64) = (500, 10_000);

/// For the repair simulation, the number of seeds and the minimum number of inconsistencies that must occur: by
/// default, and with `--full`.
const REPAIR_BUDGET: ((u64, u64), (u64, u64)) = ((12, 500), (200, 10_000));

/// Number of seeds for the simulation of lost disks: by default, and with `--full`. Any 21 consecutive seeds lose the
/// disk of each node of an upload at each step.
const DISK_LOSS_SEEDS: (u64, u64) = (105, 2_100);

const CLUSTER_TEST: &str = "cluster_invariants_hold_under_faults";
const REPAIR_TEST: &str = "workers_repair_divergence_without_data_loss";
const DISK_LOSS_TEST: &str = "acknowledged_images_survive_disk_loss";

/// Number of thread interleavings that each `shuttle` test explores: by default, and with `--full`.
const SCHEDULES: (&str, &str) = ("1000", "50000");

/// Runs the interleaving tests and the cluster simulations. Then checks that the simulation finds every deliberately
/// injected bug, and that the same seed reproduces the same run.
pub(crate) fn run(workspace: &Workspace, budget: Budget) -> Result<Outcome> {
    let mut schedules = workspace.cargo();
    schedules
        .args(["test", "--package", "glimpse-cache", "--lib"])
        .args(["--features", "shuttle", "schedules"])
        .env("GLIMPSE_SCHEDULES", budget.select(SCHEDULES));
    command::run_tests(&mut schedules, 5, &[])?;
    from_seeds(workspace, CLUSTER_TEST, 1, budget.select(SEEDS), None)?;
    let (seeds, divergences) = budget.select(REPAIR_BUDGET);
    from_seeds(workspace, REPAIR_TEST, 1, seeds, Some(divergences))?;
    from_seeds(
        workspace,
        DISK_LOSS_TEST,
        1,
        budget.select(DISK_LOSS_SEEDS),
        None,
    )?;
    let names = [
        "planted_cluster_bugs_are_found",
        "planted_copy_bugs_are_found",
        "planted_worker_bugs_are_found",
        "same_seed_gives_same_disk_loss",
        "same_seed_gives_same_repairs",
        "same_seed_gives_same_run",
        "acknowledging_after_one_copy_loses_an_image",
    ];
    let mut others = rust_tests::crate_test_command(workspace);
    others.arg("--").args(names);
    others.args(["--include-ignored", "--nocapture"]);
    // Each detected bug causes a panic, so turn backtraces off.
    others.env("RUST_BACKTRACE", "0");
    command::run_tests(&mut others, 7, &names)?;
    Ok(Outcome::Passed)
}

/// Simulates one cluster for each of `seeds` consecutive seeds, starting at `first`. With `healing`, runs the
/// simulation in which stores and image records become inconsistent and are repaired. With `disk_loss`, runs the one in
/// which a disk is lost during an upload.
pub(crate) fn simulate_clusters(
    workspace: &Workspace,
    first: u64,
    seeds: u64,
    healing: bool,
    disk_loss: bool,
) -> Result<()> {
    let test = match (healing, disk_loss) {
        (true, _) => REPAIR_TEST,
        (false, true) => DISK_LOSS_TEST,
        (false, false) => CLUSTER_TEST,
    };
    from_seeds(workspace, test, first, seeds, None)
}

fn from_seeds(
    workspace: &Workspace,
    name: &str,
    first: u64,
    seeds: u64,
    divergences: Option<u64>,
) -> Result<()> {
    let mut tests = rust_tests::crate_test_command(workspace);
    tests
        .args(["--", name, "--nocapture"])
        .env("GLIMPSE_SEED", first.to_string())
        .env("GLIMPSE_SEEDS", seeds.to_string())
        .envs(divergences.map(|least| ("GLIMPSE_DIVERGENCES", least.to_string())));
    command::run_tests(&mut tests, 1, &[name])
}
