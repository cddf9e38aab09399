//! `cargo xtask`: what someone who works on Glimpse runs. Here and not in shell scripts, so that a
//! Rust toolchain is all that the two commands of the README ask for.

mod aside;
mod clients;
mod command;
mod database;
mod differential;
mod edge;
mod lint;
mod openapi;
mod rust_tests;
mod servers;
mod simulation;
mod stage;
mod stores;
mod tempest;
mod tools;
mod upgrade;
mod workspace;

use std::process::ExitCode;

use clap::{Args, Parser, Subcommand};

use workspace::Workspace;

#[derive(Parser)]
#[command(
    name = "cargo xtask",
    about = "Test and measure Glimpse",
    disable_version_flag = true
)]
struct Arguments {
    #[command(subcommand)]
    task: Task,
}

#[derive(Subcommand)]
enum Task {
    /// Run test stages; without options those that need no servers
    Test(Test),
    /// Run whole clusters with faults in one thread each, from seeds
    Simulate {
        /// How many; each is another cluster with other faults
        #[arg(long, value_name = "N", default_value_t = 500)]
        seeds: u64,
        /// The first one. With `--seeds 1` it repeats one run
        #[arg(long, value_name = "S", default_value_t = 1)]
        seed: u64,
        /// With stores whose copies are lost and rot, and the workers that heal them
        #[arg(long)]
        healing: bool,
    },
    /// Run one table of measurements beside its peers
    Bench {
        /// The table: node, api, cluster, cache, stores, workers, edge or database
        name: String,
        /// A shorter run, whose figures only tell that the bench works
        #[arg(long)]
        quick: bool,
        /// Only this row (may be given again)
        #[arg(long, value_name = "ID")]
        row: Vec<String>,
    },
}

#[derive(Args)]
struct Test {
    /// Run only this stage (may be given again)
    #[arg(long, value_name = "NAME")]
    stage: Vec<String>,
    /// Run the stages that need root, Debian and real servers
    #[arg(long)]
    servers: bool,
    /// Run the stages of both kinds
    #[arg(long, conflicts_with = "servers")]
    all: bool,
    /// Lift the budgets: many more kill rounds, power-cut points, seeds and fuzz cases
    #[arg(long)]
    full: bool,
    /// Let this part of a stage be left out where it cannot run: qemu, browser, full-disk, chaos, site, history (may be
    /// given again)
    #[arg(long, value_name = "NAME")]
    allow_gap: Vec<String>,
    /// Print the stages and stop
    #[arg(long)]
    list: bool,
}

fn main() -> ExitCode {
    let done = match Arguments::parse().task {
        Task::Test(Test { list: true, .. }) => {
            stage::print_list();
            Ok(true)
        }
        Task::Test(test) => Workspace::find().and_then(|workspace| stage::run(&workspace, &test)),
        Task::Simulate {
            seeds,
            seed,
            healing,
        } => Workspace::find()
            .and_then(|workspace| simulation::clusters(&workspace, seed, seeds, healing))
            .map(|()| true),
        Task::Bench { name, quick, row } => bench(&name, quick, &row),
    };
    match done {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the bench crate in release; it builds the node, installs its peers and prints its table.
fn bench(name: &str, quick: bool, rows: &[String]) -> Result<bool, String> {
    let workspace = Workspace::find()?;
    workspace.build_release()?;
    let mut command = workspace.cargo();
    command.args(["run", "--release", "--package", "glimpse-bench", "--", name]);
    command.arg("--glimpse").arg(workspace.released());
    if quick {
        command.arg("--quick");
    }
    command.args(rows.iter().flat_map(|row| ["--row", row]));
    let status = command
        .status()
        .map_err(|error| format!("cannot start cargo: {error}"))?;
    Ok(status.success())
}
