//! Runs the cluster simulation (`node/workers/src/simulation`) with many seeds, and the thread interleaving tests of the cache.

use std::process::Command;

use anyhow::{Context as _, Result};
use clap::Args;

use crate::{
    command, git, nova,
    stage::{Budget, Outcome},
    tools,
    workspace::Workspace,
};

/// Number of seeds for the cluster simulation: by default, and with `--full`.
const SEEDS: (u64, u64) = (100, 10_000);

/// For the repair simulation, the number of seeds and the minimum number of inconsistencies that must occur: by
/// default, and with `--full`.
const REPAIR_BUDGET: ((u64, u64), (u64, u64)) = ((12, 500), (200, 10_000));

/// Number of seeds for the simulation of a sick member: by default, and with `--full`. These runs have no other faults,
/// and so differ less from each other.
const SICK_MEMBER_SEEDS: (u64, u64) = (4, 50);

/// Number of seeds for the simulation of lost disks: by default, and with `--full`. Any 21 consecutive seeds lose the
/// disk of each node of an upload at each step.
const DISK_LOSS_SEEDS: (u64, u64) = (105, 2_100);

/// Number of seeds for the simulation of interrupted imports: by default, and with `--full`. Each seed kills a node
/// during ten imports.
const IMPORT_SEEDS: (u64, u64) = (50, 1_000);

/// Number of seeds for the simulation of wrong clocks and read errors: by default, and with `--full`.
const EXPIRY_SEEDS: (u64, u64) = (50, 2_000);

/// The crates that only a simulation needs optimized, because it spends most of its time in them.
const OPTIMIZED_CRATES: [&str; 3] = ["glimpse-model", "glimpse-registry", "glimpse-replication"];

const EXPIRY_TEST: &str = "nothing_expires_early_or_late";
const CLUSTER_TEST: &str = "cluster_invariants_hold_under_faults";
const REPAIR_TEST: &str = "workers_repair_divergence_without_data_loss";
const SICK_MEMBER_TEST: &str = "healthy_members_do_the_work_of_a_sick_one";
const DISK_LOSS_TEST: &str = "acknowledged_images_survive_disk_loss";
const IMPORT_TEST: &str = "interrupted_imports_keep_their_copies";

/// Number of thread interleavings that each `shuttle` test explores: by default, and with `--full`.
const SCHEDULES: (&str, &str) = ("1000", "50000");

#[derive(Args)]
pub(crate) struct Simulate {
    /// How many; each is another cluster with other faults
    #[arg(long, value_name = "N", default_value_t = 500)]
    seeds: u64,
    /// The first one. With `--seeds 1` it repeats one run
    #[arg(long, value_name = "S", default_value_t = 1)]
    seed: u64,
    /// With stores whose copies are lost and rot, and the workers that heal them
    #[arg(long)]
    healing: bool,
    /// Lose one node's disk at a step of an upload that writes two copies
    #[arg(long, conflicts_with = "healing")]
    disk_loss: bool,
    /// Check retention with a wrong clock, read errors and simultaneous commands
    #[arg(long, conflicts_with_all = ["healing", "disk_loss"])]
    expiry: bool,
    /// Kill, restart and partition nodes at random steps of imports
    #[arg(long, conflicts_with_all = ["healing", "disk_loss", "expiry"])]
    imports: bool,
}

/// Runs the interleaving tests and the cluster simulations. Then checks that the simulation finds every deliberately
/// injected bug, and that the same seed reproduces the same run.
pub(crate) fn run(workspace: &Workspace, budget: Budget) -> Result<Outcome> {
    command::run_tests(&mut schedules_command(workspace, budget), 5, &[])?;
    from_seeds(workspace, CLUSTER_TEST, 1, budget.select(SEEDS), None)?;
    let (seeds, divergences) = budget.select(REPAIR_BUDGET);
    from_seeds(workspace, REPAIR_TEST, 1, seeds, Some(divergences))?;
    let seeds = budget.select(SICK_MEMBER_SEEDS);
    from_seeds(workspace, SICK_MEMBER_TEST, 1, seeds, None)?;
    from_seeds(
        workspace,
        DISK_LOSS_TEST,
        1,
        budget.select(DISK_LOSS_SEEDS),
        None,
    )?;
    from_seeds(workspace, IMPORT_TEST, 1, budget.select(IMPORT_SEEDS), None)?;
    from_seeds(workspace, EXPIRY_TEST, 1, budget.select(EXPIRY_SEEDS), None)?;
    let names = [
        "planted_expiry_bugs_are_found",
        "same_seed_gives_same_expiries",
        "planted_cluster_bugs_are_found",
        "planted_copy_bugs_are_found",
        "planted_import_bugs_are_found",
        "planted_worker_bugs_are_found",
        "same_seed_gives_same_disk_loss",
        "same_seed_gives_same_imports",
        "same_seed_gives_same_repairs",
        "same_seed_gives_same_run",
        "acknowledging_after_one_copy_loses_an_image",
    ];
    let mut others = simulation_command(workspace);
    others.arg("--").args(names);
    others.args(["--include-ignored", "--nocapture"]);
    // Each detected bug causes a panic, so turn backtraces off.
    others.env("RUST_BACKTRACE", "0");
    command::run_tests(&mut others, names.len(), &names)?;
    Ok(Outcome::Passed)
}

/// Runs each simulation that otherwise has fixed seeds with seeds derived from the commit.
pub(crate) fn run_new_seeds(workspace: &Workspace, budget: Budget) -> Result<Outcome> {
    let Some(first) = git::head_number(&workspace.root) else {
        return Ok(Outcome::gap("history", "this is not a git checkout"));
    };
    tools::ensure_program("qemu-img", "qemu-utils")?;

    // With 63 seeds or more, every kind of disk loss must occur, which a short run could miss by chance.
    for (test, option, seeds) in [
        (CLUSTER_TEST, "", SEEDS),
        (REPAIR_TEST, " --healing", (24, 200)),
        (DISK_LOSS_TEST, " --disk-loss", (42, DISK_LOSS_SEEDS.1)),
        (IMPORT_TEST, " --imports", (20, IMPORT_SEEDS.1)),
        (EXPIRY_TEST, " --expiry", EXPIRY_SEEDS),
    ] {
        let seeds = budget.select(seeds);
        let replay =
            format!("replay with `cargo xtask simulate{option} --seed {first} --seeds {seeds}`");
        println!("New seeds: {replay}");
        from_seeds(workspace, test, first.into(), seeds, None).context(replay)?;
    }

    let mut sick_member = simulation_command(workspace);
    sick_member
        .args(["--", SICK_MEMBER_TEST])
        .env("GLIMPSE_SEED", first.to_string())
        .env(
            "GLIMPSE_SEEDS",
            budget.select(SICK_MEMBER_SEEDS).to_string(),
        );
    run_with_replay(&mut sick_member, 1)?;

    let mut schedules = schedules_command(workspace, budget);
    run_with_replay(schedules.env("GLIMPSE_SEED", first.to_string()), 5)?;

    let mut files = workspace.cargo();
    files
        .args(["test", "--workspace", "--lib", "--", "--include-ignored"])
        .args([
            "disk_faults_never_yield_wrong_bytes",
            "power_loss_causes_only_misses",
            nova::QCOW2_TEST,
        ])
        .env("GLIMPSE_SEED", first.to_string())
        .env("GLIMPSE_FAULTS", "1000")
        .env("GLIMPSE_CRASH_POINTS", "500")
        .env("GLIMPSE_QCOW2_SEED", first.to_string());
    run_with_replay(&mut files, 3)?;
    Ok(Outcome::Passed)
}

/// Runs tests, and gives their command with its variables both beforehand and in an error.
fn run_with_replay(tests: &mut Command, at_least: usize) -> Result<()> {
    let replay = format!("replay with `{}`", command::format_with_variables(tests));
    println!("New seeds: {replay}");
    command::run_tests(tests, at_least, &[]).context(replay)
}

/// Returns the `cargo test` command for the crate that has the simulations.
fn simulation_command(workspace: &Workspace) -> Command {
    let mut cargo = workspace.cargo();
    cargo.args(["test", "--package", "glimpse-workers", "--lib"]);
    for name in OPTIMIZED_CRATES {
        cargo.arg(format!("--config=profile.dev.package.{name}.opt-level=1"));
        cargo.arg(format!(
            "--config=profile.dev.package.{name}.codegen-units=1"
        ));
    }
    cargo
}

fn schedules_command(workspace: &Workspace, budget: Budget) -> Command {
    let mut schedules = workspace.cargo();
    schedules
        .args(["test", "--package", "glimpse-cache", "--lib"])
        .args(["--features", "shuttle", "schedules"])
        .env("GLIMPSE_SCHEDULES", budget.select(SCHEDULES));
    schedules
}

/// Runs the simulation that the options select, with one cluster for each seed.
pub(crate) fn simulate_clusters(workspace: &Workspace, options: &Simulate) -> Result<()> {
    let test = if options.healing {
        REPAIR_TEST
    } else if options.disk_loss {
        DISK_LOSS_TEST
    } else if options.expiry {
        EXPIRY_TEST
    } else if options.imports {
        IMPORT_TEST
    } else {
        CLUSTER_TEST
    };
    from_seeds(workspace, test, options.seed, options.seeds, None)
}

fn from_seeds(
    workspace: &Workspace,
    name: &str,
    first: u64,
    seeds: u64,
    divergences: Option<u64>,
) -> Result<()> {
    let mut tests = simulation_command(workspace);
    tests
        .args(["--", name, "--nocapture"])
        .env("GLIMPSE_SEED", first.to_string())
        .env("GLIMPSE_SEEDS", seeds.to_string())
        .envs(divergences.map(|least| ("GLIMPSE_DIVERGENCES", least.to_string())));
    command::run_tests(&mut tests, 1, &[name])
}
