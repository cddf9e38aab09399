//! `cargo xtask`: the commands that test and measure Glimpse. They are written in Rust so that the README's test command
//! needs no other language.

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
mod host;
mod install;
mod leaks;
mod lint;
mod load_test;
mod manual;
mod monitoring;
mod notifications;
mod nova;
mod openapi;
mod package;
mod pgo;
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
mod upgrade;
mod workspace;

use std::{
    ffi::OsString,
    fs::File,
    os::unix::process::CommandExt as _,
    path::PathBuf,
    process::{Command, ExitCode},
};

use anyhow::{Context as _, Result, bail};
use clap::{Args, Parser, Subcommand};

use stage::{Budget, Job, Stage};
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
    /// Run the stages that follow the unit and API tests in every run of `.ci/run`
    Ci {
        /// Ignored; accepted for scripts that pass it
        #[arg(long = "seconds", value_name = "N", hide = true)]
        _seconds: Option<u64>,
        /// Ignored; accepted for scripts that pass it
        #[arg(long = "extra-seconds", value_name = "N", hide = true)]
        _extra_seconds: Option<u64>,
        /// As for `test`
        #[arg(long, value_name = "NAME")]
        allow_gap: Vec<String>,
        /// Print the stages and stop
        #[arg(long)]
        dry_run: bool,
    },
    /// Run whole clusters with faults in one thread each, from seeds
    Simulate(simulation::Simulate),
    /// Run one table of measurements beside its peers
    Bench(Bench),
    /// Build the deb, the rpm, the tarball and the container image
    Package(package::Package),
    /// Build all files of a release. Run `cargo xtask test --all` first
    Release(release::Release),
    /// Build the binary with profile-guided optimization, and print its path
    ///
    /// The measured gain over `dist` is under 10 %. Code that the workload does not run is optimized for size and may
    /// be slower: Keystone authentication, MySQL, S3, Swift, RBD, NBD and `glimpse mount`.
    ///
    /// The two builds need 13 GiB of memory and over an hour of CPU time, and use `target/pgo/build`. They keep
    /// `RUSTFLAGS`, but not the `rustflags` in cargo's configuration. `rustup component add llvm-tools` provides the
    /// matching `llvm-profdata`. Otherwise the command tries to install Debian's, which needs root. Debian 12 has none
    /// for Rust 1.100.
    Pgo(pgo::Pgo),
}

#[derive(Args)]
struct Bench {
    /// The table: headline (which writes docs/performance.md), node, cluster, stores, database, edge or eviction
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
    /// Compare with this other build of Glimpse (headline and node only)
    #[arg(long, value_name = "BINARY")]
    baseline: Option<PathBuf>,
}

#[derive(Args)]
struct Test {
    /// Run only this stage or group of stages, such as `lint` (can be repeated)
    #[arg(long, value_name = "NAME")]
    stage: Vec<String>,
    /// Run only the stages of this job, such as `upgrade` (can be repeated)
    #[arg(long, value_name = "NAME")]
    job: Vec<String>,
    /// Run the stages that need root, Debian and real servers
    #[arg(long)]
    servers: bool,
    /// Run every stage
    #[arg(long, conflicts_with = "servers")]
    all: bool,
    /// Lift the budgets: many more kill rounds, power-cut points, seeds and fuzz cases
    #[arg(long)]
    full: bool,
    /// Do not fail if this part cannot run; tests/STAGES.md lists the names (can be repeated)
    #[arg(long, value_name = "NAME")]
    allow_gap: Vec<String>,
    /// Print the stages with their jobs and stop
    #[arg(long)]
    list: bool,
}

fn main() -> ExitCode {
    let done = match Arguments::parse().task {
        Task::Run { arguments } => run_glimpse(&arguments),
        Task::Test(Test { list: true, .. }) => {
            stages::jobs().for_each(print_stages);
            Ok(true)
        }
        Task::Test(options) => run_selected_stages(&options),
        Task::Ci { dry_run: true, .. } => {
            print_stages(&stages::CI);
            Ok(true)
        }
        Task::Ci { allow_gap, .. } => {
            let selected = Vec::from_iter(stages::CI.stages);
            run_stages(&selected, Budget::Standard, &allow_gap)
        }
        Task::Simulate(options) => Workspace::find()
            .and_then(|workspace| simulation::simulate_clusters(&workspace, &options))
            .map(|()| true),
        Task::Bench(options) => bench(&options),
        Task::Package(options) => package::build(&options).map(|()| true),
        Task::Release(options) => release::build(&options).map(|()| true),
        Task::Pgo(options) => pgo::build(&options).map(|()| true),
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

fn print_stages(job: &Job) {
    for stage in job.stages {
        let option = if stage.needs_servers { "--servers" } else { "" };
        println!(
            "{:<17} {:<11} {option:<10} {}",
            stage.name, job.name, stage.description
        );
    }
}

fn run_selected_stages(options: &Test) -> Result<bool> {
    let budget = if options.full {
        Budget::Full
    } else {
        Budget::Standard
    };
    run_stages(&selected_stages(options)?, budget, &options.allow_gap)
}

/// Returns true if no stage failed.
fn run_stages(selected: &[&Stage], budget: Budget, allowed_gaps: &[String]) -> Result<bool> {
    let workspace = Workspace::find()?;
    let _reservation = reserve_target_or_restart(&workspace)?;
    runner::run(&workspace, selected, budget, allowed_gaps)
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
    for name in &options.stage {
        if !stages::all().any(|stage| stages::selects(name, stage)) {
            bail!("there is no stage {name}; `cargo xtask test --list` prints the stages");
        }
    }
    for name in &options.job {
        if !stages::jobs().any(|job| job.name == name.as_str()) {
            bail!("there is no job {name}; `cargo xtask test --list` prints each stage's job");
        }
    }

    let has_names = !options.stage.is_empty() || !options.job.is_empty();
    let mut selected = Vec::new();
    for job in stages::jobs() {
        for stage in job.stages {
            let is_selected = if has_names {
                options.job.iter().any(|name| name.as_str() == job.name)
                    || options
                        .stage
                        .iter()
                        .any(|name| stages::selects(name, stage))
            } else if options.servers {
                stage.needs_servers
            } else {
                options.all || job.name == stages::DEFAULT.name
            };
            if is_selected {
                selected.push(stage);
            }
        }
    }
    Ok(selected)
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
            .map(|stage| stage.name)
            .collect())
    }

    #[test]
    fn xtask_flags_select_test_stages() {
        assert_eq!(selected_stage_names("xtask test").unwrap(), ["unit", "api"]);
        assert_eq!(
            selected_stage_names("xtask test --all").unwrap().len(),
            stages::all().count()
        );
        let servers = selected_stage_names("xtask test --servers").unwrap();
        assert!(
            servers.contains(&"chaos") && servers.contains(&"stores") && !servers.contains(&"unit")
        );
        let group = selected_stage_names("xtask test --stage database").unwrap();
        assert_eq!(group, ["database-mariadb", "database-galera"]);
        assert!(selected_stage_names("xtask test --stage data").is_err());
    }

    #[test]
    fn jobs_and_stages_combine_without_repeats() {
        let line = "xtask test --job package --stage package-upgrade --stage smoke";
        assert_eq!(
            selected_stage_names(line).unwrap(),
            ["api", "smoke-mount", "install", "package"]
        );
        assert!(selected_stage_names("xtask test --job unit").is_err());
    }

    #[test]
    fn ci_accepts_its_released_flags() {
        let line = "xtask ci --seconds 900 --extra-seconds 60 --allow-gap history --dry-run";
        let task = Arguments::try_parse_from(line.split(' ')).unwrap().task;
        assert!(matches!(task, Task::Ci { dry_run: true, .. }));
    }
}
