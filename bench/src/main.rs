//! `glimpse-bench` contains two tools.
//!
//! The first is a load harness for operators of image services. Its code is in `harness` and its manual is `README.md`.
//!
//! The second is a set of side-by-side benchmarks that compare Glimpse with baseline systems on the same machine, using
//! interleaved rounds and reporting medians. For example, `glimpse-bench node` installs and starts Glance and nginx,
//! runs each benchmark (one row of the result table), prints the table and writes `target/bench/node.json`, or
//! `node-rows.json` if only some rows were selected. `glimpse-bench api` does the same with a Keystone. If a row's
//! baseline did not run, the row does not pass (`holds` is null) and the exit code is 1.

mod api;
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

use std::{path::PathBuf, process::ExitCode};

use anyhow::Result;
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
    let results = rows(&options)?;
    // A partial run must not overwrite the results of a full run.
    let file = match options.row.is_empty() {
        true => format!("{table}.json"),
        false => format!("{table}-rows.json"),
    };
    row::report(&results, &options.dir.join(file))
}
