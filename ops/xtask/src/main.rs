//! `cargo xtask`: the commands that test and measure Glimpse. They are written in Rust so that the README's test command
//! needs no other language.

mod ci;
mod clients;
mod cloud;
mod command;
mod console;
mod consumers;
mod database;
mod deploy;
mod differential;
mod edge;
mod git;
mod history;
mod install;
mod leaks;
mod lint;
mod manual;
mod monitoring;
mod notifications;
mod nova;
mod openapi;
mod package;
mod pgo;
mod public_api;
mod release;
mod released;
mod runner;
mod rust_tests;
mod scripts;
mod servers;
mod simulation;
mod stage;
mod stages;
mod stores;
mod tempest;
mod tools;
mod triggers;
mod upgrade;
mod workspace;

use std::{
    ffi::OsString,
    fs::File,
    os::unix::process::CommandExt as _,
    path::PathBuf,
    process::{Command, ExitCode},
    time::Duration,
};

use anyhow::{Context as _, Result, bail};
use clap::{Args, Parser, Subcommand};

use runner::Runner;
use stage::{Budget, Kind, Stage};
use stages::STAGES;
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
    /// Make a development build and run it; without arguments, a node with the default settings
    #[command(disable_help_flag = true)]
    Run {
        /// The arguments of `glimpse`
        #[arg(allow_hyphen_values = true, trailing_var_arg = true)]
        arguments: Vec<OsString>,
    },
    /// Run test stages; without options, the unit and API tests
    Test(Test),
    /// Run the required stages, then those that a change touches, then those that have waited longest
    Ci {
        /// Defer stages that are not expected to end within this time
        #[arg(long, value_name = "N", default_value_t = 900)]
        seconds: u64,
        /// How much later the caller stops this command. Stages whose own files have changed may use part of that time
        #[arg(long, value_name = "N", default_value_t = 0)]
        extra_seconds: u64,
        /// As for `test`
        #[arg(long, value_name = "NAME")]
        allow_gap: Vec<String>,
        /// Print the order of the stages and stop
        #[arg(long)]
        dry_run: bool,
    },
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
        /// Lose one node's disk at a step of an upload that writes two copies
        #[arg(long, conflicts_with = "healing")]
        disk_loss: bool,
        /// Check retention with a wrong clock, read errors and simultaneous commands
        #[arg(long, conflicts_with_all = ["healing", "disk_loss"])]
        expiry: bool,
    },
    /// Run one table of measurements beside its peers
    Bench(Bench),
    /// Build the deb, the rpm, the tarball and the container image
    Package(package::Package),
    /// Build all files of a release, if every stage has passed at this commit
    Release(release::Release),
    /// Build the binary with profile-guided optimization, and print its path
    ///
    /// The measured gain over `dist` is under 10 %. Code that the workload does not run is optimized for size and may
    /// be slower: Keystone authentication, MySQL, S3, Swift, RBD, NBD and `glimpse mount`.
    ///
    /// The two builds need 13 GiB of memory and over an hour of CPU time, and use `target/pgo/build`. They keep
    /// `RUSTFLAGS`, but not the `rustflags` in cargo's configuration. `rustup component add llvm-tools` provides the
    /// matching `llvm-profdata`. Otherwise the command installs Debian's, which needs root.
    Pgo(pgo::Pgo),
    /// Rewrite the lists of each crate's public items
    PublicApi(public_api::PublicApi),
}

#[derive(Args)]
struct Bench {
    /// The table: headline (which writes docs/performance.md), node, api, cluster, cache, stores, workers, edge, boot or database
    name: String,
    /// A shorter run, whose figures only tell that the bench works
    #[arg(long)]
    quick: bool,
    /// Only this row (can be repeated)
    #[arg(long, value_name = "ID")]
    row: Vec<String>,
    /// Rounds of each measurement [default: 5, and 3 for headline]
    #[arg(long, value_name = "N")]
    rounds: Option<usize>,
    /// The profile that --binary was built with (headline only, which writes the page only for `dist`)
    #[arg(long, value_name = "NAME", requires = "binary")]
    profile: Option<String>,
    /// Skip the rows that have a saved result (headline only)
    #[arg(long)]
    resume: bool,
    /// Measure this binary instead of building one with profile `dist`
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    /// Compare with this other build of Glimpse (headline, node, api and cache only)
    #[arg(long, value_name = "BINARY")]
    baseline: Option<PathBuf>,
}

#[derive(Args)]
struct Test {
    /// Run only this stage or group of stages, such as `lint` (can be repeated)
    #[arg(long, value_name = "NAME")]
    stage: Vec<String>,
    /// Run the stages that need root, Debian and real servers
    #[arg(long)]
    servers: bool,
    /// Run every stage, except those that have already passed at this commit
    #[arg(long, conflicts_with = "servers")]
    all: bool,
    /// Lift the budgets: many more kill rounds, power-cut points, seeds and fuzz cases
    #[arg(long)]
    full: bool,
    /// Do not fail if this part cannot run; tests/STAGES.md lists the names (can be repeated)
    #[arg(long, value_name = "NAME")]
    allow_gap: Vec<String>,
    /// Print the stages and stop
    #[arg(long)]
    list: bool,
}

fn main() -> ExitCode {
    let done = match Arguments::parse().task {
        Task::Run { arguments } => run_glimpse(&arguments),
        Task::Test(Test { list: true, .. }) => {
            print_stages();
            Ok(true)
        }
        Task::Test(options) => run_stages(&options),
        Task::Ci {
            seconds,
            extra_seconds,
            allow_gap,
            dry_run,
        } => Workspace::find().and_then(|workspace| {
            let _reservation = (!dry_run)
                .then(|| reserve_target_or_restart(&workspace))
                .transpose()?;
            Ok(ci::run(
                &workspace,
                Duration::from_secs(seconds),
                Duration::from_secs(seconds.saturating_add(extra_seconds)),
                &allow_gap,
                dry_run,
            ))
        }),
        Task::Simulate {
            seeds,
            seed,
            healing,
            disk_loss,
            expiry,
        } => Workspace::find()
            .and_then(|workspace| {
                simulation::simulate_clusters(&workspace, seed, seeds, healing, disk_loss, expiry)
            })
            .map(|()| true),
        Task::Bench(options) => bench(&options),
        Task::Package(options) => package::build(&options).map(|()| true),
        Task::Release(options) => release::build(&options).map(|()| true),
        Task::Pgo(options) => pgo::build(&options).map(|()| true),
        Task::PublicApi(options) => public_api::write(&options).map(|()| true),
    };
    match done {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Replaces this process with `glimpse`, and returns only an error. `cargo run` would select other features than the
/// tests, so cargo would compile most crates twice.
fn run_glimpse(arguments: &[OsString]) -> Result<bool> {
    let workspace = Workspace::find()?;
    let mut build = workspace.debug_build_command("glimpse");
    // jemalloc would take a tenth of the first build's time. The tests use it, because some of them check memory use.
    build.arg("--no-default-features");
    // The command line is not printed, because the standard output belongs to `glimpse`.
    if !build.status().context("cannot start cargo")?.success() {
        bail!("the build failed");
    }
    Err(Command::new(workspace.binary()).args(arguments).exec()).context("cannot start glimpse")
}

fn print_stages() {
    for stage in STAGES {
        let option = match stage.kind {
            Kind::Core => "default",
            Kind::Required | Kind::Tools | Kind::OutsideCi => "",
            Kind::Servers => "--servers",
        };
        println!("{:<17} {option:<10} {}", stage.name, stage.description);
    }
}

/// Runs the selected stages. Returns true if none failed.
fn run_stages(options: &Test) -> Result<bool> {
    let stages = selected_stages(options)?;
    let workspace = Workspace::find()?;
    let _reservation = reserve_target_or_restart(&workspace)?;
    let budget = if options.full {
        Budget::Full
    } else {
        Budget::Standard
    };
    let mut runner = Runner::new(&workspace, budget, &options.allow_gap);
    for stage in stages {
        if options.all {
            runner.run_unless_passed(stage);
        } else {
            runner.run(stage);
        }
    }
    Ok(runner.finish())
}

/// Calls [`Workspace::reserve_target`]. If the checkout has changed, the whole command starts again, because this program
/// may itself be a build of the other checkout.
fn reserve_target_or_restart(workspace: &Workspace) -> Result<File> {
    if let Some(reservation) = workspace.reserve_target()? {
        return Ok(reservation);
    }
    let mut again = workspace.cargo();
    again.arg("xtask").args(std::env::args_os().skip(1));
    Err(again.exec()).context("cannot start cargo")
}

fn selected_stages(options: &Test) -> Result<Vec<&'static Stage>> {
    let is_unknown = |name: &&String| !STAGES.iter().any(|stage| stage.is_named(name));
    if let Some(unknown) = options.stage.iter().find(is_unknown) {
        bail!("there is no stage {unknown}; `cargo xtask test --list` prints the stages");
    }
    let is_selected = |stage: &&Stage| match options.stage.as_slice() {
        [] if options.servers => stage.kind == Kind::Servers,
        [] => options.all || stage.kind == Kind::Core,
        names => names.iter().any(|name| stage.is_named(name)),
    };
    Ok(STAGES.iter().filter(is_selected).collect())
}

/// Runs one table of benchmarks. It builds the bench crate, and the node with profile `dist` unless one is given.
fn bench(options: &Bench) -> Result<bool> {
    // Check the paths before the long build, and make them independent of cargo's working directory.
    let resolve = |path: &PathBuf| {
        path.canonicalize()
            .with_context(|| path.display().to_string())
    };
    let baseline = options.baseline.as_ref().map(resolve).transpose()?;
    let binary = options.binary.as_ref().map(resolve).transpose()?;
    let workspace = Workspace::find()?;
    if binary.is_none() {
        workspace.build_dist()?;
    }
    let binary = binary.unwrap_or_else(|| workspace.dist_binary());
    let is_headline = options.name == "headline";
    // The bench crate enables other features than the node, so `dist` compiles their shared dependencies again. Only
    // the other tables need that, because they time library code in their own process.
    let mut command = if is_headline {
        workspace.build_optimized_harness()?;
        Command::new(workspace.harness_binary())
    } else {
        let mut cargo = workspace.cargo();
        cargo.args(["run", "--profile=dist", "--package", "glimpse-bench", "--"]);
        cargo
    };
    command.current_dir(&workspace.root).arg(&options.name);
    command.arg("--glimpse").arg(binary);
    command.args(options.rounds.map(|rounds| format!("--rounds={rounds}")));
    command.args(options.resume.then_some("--resume"));
    let built_profile = (is_headline && options.binary.is_none()).then_some("dist");
    if let Some(profile) = options.profile.as_deref().or(built_profile) {
        command.args(["--profile", profile]);
    }
    if let Some(baseline) = baseline {
        command.arg("--baseline").arg(baseline);
    }
    if options.quick {
        command.arg("--quick");
    }
    command.args(options.row.iter().flat_map(|row| ["--row", row]));
    let status = command.status().context("cannot start the benchmark")?;
    Ok(status.success())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn selected_stage_names(line: &str) -> Result<Vec<&'static str>> {
        let Task::Test(options) = Arguments::parse_from(line.split(' ')).task else {
            panic!("{line}");
        };
        Ok(selected_stages(&options)?
            .iter()
            .map(|it| it.name)
            .collect())
    }

    #[test]
    fn xtask_flags_select_test_stages() {
        assert_eq!(selected_stage_names("xtask test").unwrap(), ["unit", "api"]);
        assert_eq!(
            selected_stage_names("xtask test --all").unwrap().len(),
            STAGES.len()
        );
        let servers = selected_stage_names("xtask test --servers").unwrap();
        assert!(
            servers.contains(&"chaos") && servers.contains(&"stores") && !servers.contains(&"unit")
        );
        let group = selected_stage_names("xtask test --stage database").unwrap();
        assert_eq!(group, ["database-mariadb", "database-galera"]);
        assert!(selected_stage_names("xtask test --stage data").is_err());
    }
}
