//! The simulation of whole clusters (`node/src/simulation`), from many seeds, and schedules of a cache's threads.

use crate::{
    command, rust_tests,
    stage::{Budget, Outcome},
    workspace::Workspace,
};

/// Seeds in CI, and without a budget.
const SEEDS: (u64, u64) = (500, 10_000);

/// Clusters with stores and their workers, and the divergences that they have to meet at least.
const DIVERGENCES: ((u64, u64), (u64, u64)) = ((12, 500), (200, 10_000));

const CLUSTERS: &str = "clusters_keep_their_promises";
const HEALING: &str = "every_divergence_is_healed";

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
    from_seeds(workspace, CLUSTERS, 1, budget.of(SEEDS), None)?;
    let (seeds, divergences) = budget.of(DIVERGENCES);
    from_seeds(workspace, HEALING, 1, seeds, Some(divergences))?;
    let names = ["every_planted_bug", "the_same_seed_gives"];
    let mut others = rust_tests::crates(workspace);
    others.arg("--").args(names);
    others.args(["--include-ignored", "--nocapture"]);
    // Each bug that is found is a panic.
    others.env("RUST_BACKTRACE", "0");
    command::run_tests(&mut others, 4, &names)?;
    Ok(Outcome::Passed)
}

/// Clusters from so many seeds, from the first one on; with `healing` those whose stores and records diverge.
pub(crate) fn clusters(
    workspace: &Workspace,
    first: u64,
    seeds: u64,
    healing: bool,
) -> Result<(), String> {
    from_seeds(
        workspace,
        if healing { HEALING } else { CLUSTERS },
        first,
        seeds,
        None,
    )
}

fn from_seeds(
    workspace: &Workspace,
    name: &str,
    first: u64,
    seeds: u64,
    divergences: Option<u64>,
) -> Result<(), String> {
    let mut tests = rust_tests::crates(workspace);
    tests
        .args(["--", name, "--nocapture"])
        .env("GLIMPSE_SEED", first.to_string())
        .env("GLIMPSE_SEEDS", seeds.to_string())
        .envs(divergences.map(|least| ("GLIMPSE_DIVERGENCES", least.to_string())));
    command::run_tests(&mut tests, 1, &[name])
}
