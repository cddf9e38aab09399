//! The checkout's `glimpse-bench` contains two tools.
//!
//! The first is the load harness for operators, from the crate in `bench/harness`. The packages contain only that.
//!
//! The second is a set of side-by-side benchmarks that compare Glimpse with baseline systems on the same machine, using
//! interleaved rounds and reporting medians. For example, `glimpse-bench node` installs and starts Glance and nginx,
//! runs each benchmark (one row of the result table), prints the table and writes `target/bench/node.json`, or
//! `node-rows.json` if only some rows were selected. If a row's baseline did not run, the row does not pass (`holds` is
//! null) and the exit code is 1. With `--baseline`, a suite compares two builds of Glimpse instead (see `baseline`).

mod api;
mod baseline;
mod etcd;
mod glance;
mod glimpse;
mod keystone;
mod load;
mod mariadb;
mod process;
mod replay;
mod row;
mod rows;
mod web;

use std::{path::PathBuf, process::ExitCode};

use anyhow::{Result, ensure};
use clap::{Parser, Subcommand};
use glimpse_harness as harness;

/// Load-test an Image API service, or benchmark Glimpse against other systems
#[derive(Parser)]
#[command(after_help = "Examples:\n  \
    glimpse-bench run ranges --endpoint http://127.0.0.1:9292\n  \
    glimpse-bench node --quick")]
struct Arguments {
    #[command(subcommand)]
    table: Table,
}

#[derive(Subcommand)]
enum Table {
    #[command(flatten)]
    Harness(harness::Command),
    /// Measure the rows of docs/performance.md, and write that page from the results
    #[command(after_help = "Example:\n  glimpse-bench headline --profile dist --row upload")]
    Headline(rows::HeadlineOptions),
    /// Benchmark one node: metadata, upload, download, ranges, TLS, restart and memory
    #[command(after_help = "Example:\n  glimpse-bench node --quick")]
    Node(Options),
    /// Benchmark writes and linearizable reads on three nodes against etcd
    #[command(after_help = "Example:\n  glimpse-bench cluster --rounds 9")]
    Cluster(Options),
    /// Replay synthetic workloads through the cache's eviction policy and through others
    #[command(after_help = "Example:\n  glimpse-bench eviction")]
    Eviction(Options),
    /// Benchmark Swift, RBD, S3 and HTTP stores against their own clients and Glance's drivers
    #[command(after_help = "Example:\n  glimpse-bench stores --quick")]
    Stores(Options),
    /// Count the traffic of many edges that share their caches, behind slow links
    #[command(after_help = "Example:\n  glimpse-bench edge --row site-storm")]
    Edge(Options),
    /// Benchmark a node on MariaDB and on SQLite against Glance on the same MariaDB
    #[command(after_help = "Example:\n  glimpse-bench database --quick")]
    Database(Options),
    /// Install and start Glance, and run a shell command while it is up. Requires root on Debian, whose packages
    /// provide the database server
    #[command(after_help = "Example:\n  \
        glimpse-bench reference 'glimpse-bench run metadata $REFERENCE'")]
    Reference {
        /// Shell command, in which `$REFERENCE` expands to the --endpoint and --pid options of `run` for Glance
        command: String,
        /// Directory for Glance's installation and state
        #[arg(long, default_value = "target/bench")]
        dir: PathBuf,
    },
    /// Internal to `cargo xtask pgo`: runs the workload from which the compiler's profile is recorded.
    #[command(hide = true)]
    Train(Options),
    /// Internal to `node`: opens a copy of the tables and is killed with SIGKILL.
    #[command(hide = true)]
    CrashTables {
        /// The copy of the tables.
        file: PathBuf,
    },
}

/// The options of a benchmark suite.
#[derive(clap::Args, Clone)]
pub(crate) struct Options {
    /// Use less data and shorter runs. The results are too rough to publish.
    #[arg(long)]
    quick: bool,
    /// Run only this benchmark (a row of the result table). Can be repeated.
    #[arg(long)]
    row: Vec<String>,
    /// Number of interleaved rounds for each measurement.
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Directory for the compared systems and for state.
    #[arg(long, default_value = "target/bench")]
    dir: PathBuf,
    /// The Glimpse binary to measure.
    #[arg(long, alias = "binary", default_value = "target/dist/glimpse")]
    glimpse: PathBuf,
    /// Compare with this other build of Glimpse (headline and node only).
    #[arg(long, value_name = "BINARY")]
    baseline: Option<PathBuf>,
    /// Set for the child processes of `--baseline`: start no peers, and wait for a turn before each round.
    #[arg(long, hide = true, conflicts_with = "baseline")]
    take_turns: bool,
}

impl Options {
    /// Returns the duration of one measurement in seconds.
    fn seconds(&self) -> f64 {
        if self.quick { 1.0 } else { 3.0 }
    }

    /// Returns the number of images in the large registry.
    fn large_image_count(&self) -> usize {
        if self.quick { 100_000 } else { 1_000_000 }
    }

    /// Returns the size of the large test image in bytes.
    fn object_bytes(&self) -> u64 {
        if self.quick { 256 << 20 } else { 1 << 30 }
    }

    fn is_row_selected(&self, row: &str) -> bool {
        self.row.is_empty() || self.row.iter().any(|r| r == row)
    }

    /// Fails if `--row` names a row that is not in `known`.
    fn check_rows(&self, known: &[&str]) -> Result<()> {
        for row in &self.row {
            ensure!(
                known.contains(&row.as_str()),
                "there is no row {row}; choose from {}",
                known.join(", ")
            );
        }
        Ok(())
    }

    /// Returns whether to run peers, the systems such as Glance that Glimpse is compared with. False when comparing
    /// builds.
    fn has_peers(&self) -> bool {
        !self.take_turns
    }

    /// Starts a system to compare Glimpse with. Returns `None` if it fails to start or two builds are being compared.
    fn start_peer<T>(&self, name: &str, start: impl FnOnce() -> Result<T>) -> Option<T> {
        let started = self.has_peers().then(start)?;
        started
            .inspect_err(|error| eprintln!("{name} did not start: {error:#}"))
            .ok()
    }

    /// Iterates over the round numbers of one measurement.
    fn each_round(&self) -> impl Iterator<Item = usize> {
        self.turns(self.rounds)
    }

    /// Iterates over `0..count`. When two builds are compared, this process pauses before each item and after the last
    /// one, so that the other build can run.
    fn turns(&self, count: usize) -> impl Iterator<Item = usize> {
        (0..=count).take_while(move |&turn| {
            if self.take_turns {
                baseline::wait_for_turn();
            }
            turn < count
        })
    }

    /// Returns the name of the results file. A partial run must not overwrite the results of a full run.
    fn results_file(&self, table: &str) -> String {
        if self.row.is_empty() {
            format!("{table}.json")
        } else {
            format!("{table}-rows.json")
        }
    }
}

fn main() -> ExitCode {
    let result = match Arguments::parse().table {
        Table::Harness(command) => match command.run() {
            Ok(code) => return code,
            Err(error) => Err(error),
        },
        Table::Reference { command, dir } => match glance::run_with_glance(&dir, &command) {
            Ok(code) => return code,
            Err(error) => Err(error),
        },
        Table::Headline(options) => rows::headline(options),
        Table::Node(options) => run("node", rows::node, options),
        Table::Cluster(options) => run("cluster", rows::cluster, options),
        Table::Eviction(options) => run("eviction", rows::eviction, options),
        Table::Stores(options) => run("stores", rows::stores, options),
        Table::Edge(options) => run("edge", rows::edge, options),
        Table::Database(options) => run("database", rows::database, options),
        Table::Train(options) => rows::train(options).map(|()| true),
        Table::CrashTables { file } => rows::crash_tables(&file).map(|()| true),
    };
    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(1),
        Err(error) => {
            eprintln!("bench: {error:#}");
            ExitCode::from(1)
        }
    }
}

fn run(
    table: &str,
    rows: fn(&Options) -> Result<Vec<row::Row>>,
    mut options: Options,
) -> Result<bool> {
    std::fs::create_dir_all(&options.dir)?;
    options.dir = options.dir.canonicalize()?;
    options.glimpse = options.glimpse.canonicalize()?;
    if let Some(binary) = &options.baseline {
        return baseline::compare(table, &options, binary);
    }
    let file = options.dir.join(options.results_file(table));
    if options.take_turns {
        baseline::wait_for_turn();
        std::fs::write(file, serde_json::to_vec_pretty(&rows(&options)?)?)?;
        return Ok(true);
    }
    row::report(&rows(&options)?, &file)
}
