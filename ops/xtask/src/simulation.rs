//! The simulation of whole clusters (`node/src/simulation`), from many seeds, and schedules of a cache's threads.

use crate::{
    command, rust_tests,
    stage::{Budget, Outcome},
    workspace::Workspace,
};

/// Seeds in CI, and without a budget.
const SEEDS: (u64, u64) = (500, 10_000);

/// Schedules of each test that has a scheduler of its own.
const SCHEDULES: (&str, &str) = ("1000", "50000");

/// Schedules; clusters from so many seeds; then, that each planted bug is found and that a seed repeats its run.
pub(crate) fn run(workspace: &Workspace, budget: Budget) -> Result<Outcome, String> {
    let mut schedules = workspace.cargo();
    schedules
        .args(["test", "--package", "glimpse-cache", "--lib"])
        .args(["--features", "shuttle", "schedules"])
        .env("GLIMPSE_SCHEDULES", budget.of(SCHEDULES));
    command::run_tests(&mut schedules, 5, &[])?;
    clusters(workspace, 1, budget.of(SEEDS))?;
    let names = ["every_planted_bug_is_found", "the_same_seed_gives"];
    let mut others = rust_tests::crates(workspace);
    others.arg("--").args(names);
    others.args(["--include-ignored", "--nocapture"]);
    command::run_tests(&mut others, 2, &names)?;
    Ok(Outcome::Passed)
}

/// Clusters from so many seeds, from the first one on.
pub(crate) fn clusters(workspace: &Workspace, first: u64, seeds: u64) -> Result<(), String> {
    let name = "clusters_keep_their_promises";
    let mut tests = rust_tests::crates(workspace);
    tests
        .args(["--", name, "--nocapture"])
        .env("GLIMPSE_SEED", first.to_string())
        .env("GLIMPSE_SEEDS", seeds.to_string());
    command::run_tests(&mut tests, 1, &[name])
}
