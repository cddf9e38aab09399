//! `glimpse-bench` contains two tools.
//!
//! The first is a load harness for operators of image services. Its code is in `harness` and its manual is `README.md`.
//!
//! The second is a set of side-by-side benchmarks that compare Glimpse with baseline systems on the same machine, using
//! interleaved rounds and reporting medians. For example, `glimpse-bench node` installs and starts Glance and nginx,
//! runs each benchmark (one row of the result table), prints the table and writes `target/bench/node.json`, or
//! `node-rows.json` if only some rows were selected. `glimpse-bench api` does the same with a Keystone. If a row's
//! baseline did not run, the row does not pass (`holds` is null) and the exit code is 1. With `--baseline`, a suite
//! compares two builds of Glimpse instead (see `baseline`).

mod api;
mod baseline;
mod etcd;
mod glance;
mod glimpse;
mod harness;
mod idle_poll;
mod keystone;
mod load;
mod mariadb;
mod process;
mod replay;
mod row;
mod rows;
mod web;

use std::{
    path::{Path, PathBuf},
    process::ExitCode,
};

use anyhow::{Result, ensure};
use clap::{Parser, Subcommand};

/// Load an image service and tell what its clients saw; or measure Glimpse beside its peers
#[derive(Parser)]
struct Arguments {
    #[command(subcommand)]
    table: Table,
}

#[derive(Subcommand)]
enum Table {
    #[command(flatten)]
    Harness(harness::Command),
    /// One node: API, upload, download, ranges, restart, memory.
    Node(Options),
    /// The whole API: tokens, policy, import, the listing of one project among many.
    Api(Options),
    /// Three nodes: writes and linearizable reads beside etcd.
    Cluster(Options),
    /// Downloads through the cache over a remote store, beside servers of files and other caches.
    Cache(Options),
    /// Swift, RBD, S3 and HTTP, beside their own clients and the reference's drivers.
    Stores(Options),
    /// Background work: what clients feel of it, audits, healing, copies between sites.
    Workers(Options),
    /// An edge behind slow links and without, beside nginx, Varnish, qemu-nbd and a plain download.
    Edge(Options),
    /// A node on SQL, beside the reference on the same MariaDB, and on SQLite.
    Database(Options),
    /// Have a shell run a command beside the reference image service, which is installed and started for it: on Debian,
    /// as root, with a database server from its packages
    Reference {
        /// In it `$REFERENCE` stands for the options of `run` that name that service: --endpoint and --pid
        command: String,
        /// Where it is installed and keeps its state
        #[arg(long, default_value = "target/bench")]
        dir: PathBuf,
    },
    /// Part of `node`: dies of kill -9 over a copy of the tables.
    #[command(hide = true)]
    CrashTables {
        /// The copy.
        file: PathBuf,
    },
}

/// What a run is told.
#[derive(clap::Args, Clone)]
pub(crate) struct Options {
    /// Use less data and shorter runs. The results are too rough to publish.
    #[arg(long)]
    quick: bool,
    /// Only this row (repeatable).
    #[arg(long)]
    row: Vec<String>,
    /// Rounds of each interleaved measurement.
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Where peers are installed and state is kept.
    #[arg(long, default_value = "target/bench")]
    dir: PathBuf,
    /// The server binary.
    #[arg(long, default_value = "target/dist/glimpse")]
    glimpse: PathBuf,
    /// Compare the server binary with this other build instead of with peers (node, api and cache only).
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

    fn wants(&self, row: &str) -> bool {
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

    /// Returns false when two builds are compared, which needs no peers.
    fn has_peers(&self) -> bool {
        !self.take_turns
    }

    /// Starts a peer. Returns `None` if the run has no peers or the peer does not start.
    fn start_peer<T>(&self, name: &str, start: impl FnOnce() -> Result<T>) -> Option<T> {
        let started = self.has_peers().then(start)?;
        started
            .inspect_err(|error| eprintln!("{name} did not start: {error:#}"))
            .ok()
    }

    /// Counts the rounds of one measurement.
    fn each_round(&self) -> impl Iterator<Item = usize> {
        self.turns(self.rounds)
    }

    /// Counts from 0 to `count`, exclusive. When two builds are compared, the other build gets its turn before each step and after
    /// the last one.
    fn turns(&self, count: usize) -> impl Iterator<Item = usize> {
        (0..=count).take_while(move |&turn| {
            if self.take_turns {
                baseline::wait_for_turn();
            }
            turn < count
        })
    }

    /// Returns the directory for installed programs. Two compared builds share it.
    fn install_dir(&self) -> &Path {
        match self.dir.parent() {
            Some(parent) if self.take_turns => parent,
            _ => &self.dir,
        }
    }

    /// Returns the name of the results file. A partial run must not overwrite the results of a full run.
    fn results_file(&self, table: &str) -> String {
        match self.row.is_empty() {
            true => format!("{table}.json"),
            false => format!("{table}-rows.json"),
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
        Table::Node(options) => run("node", rows::node, options),
        Table::Api(options) => run("api", rows::api, options),
        Table::Cluster(options) => run("cluster", rows::cluster, options),
        Table::Cache(options) => run("cache", rows::cache, options),
        Table::Stores(options) => run("stores", rows::stores, options),
        Table::Workers(options) => run("workers", rows::workers, options),
        Table::Edge(options) => run("edge", rows::edge, options),
        Table::Database(options) => run("database", rows::database, options),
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
