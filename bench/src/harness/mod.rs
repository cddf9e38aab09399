//! The load harness for operators. It sends realistic client requests to any Image API and reports what the clients
//! experienced.
//!
//! A run passes through the modules in this order:
//! 1. `options` decides which requests are sent (`scenario`) and when (`arrivals`).
//! 2. `run` creates the images (`population`) from self-verifying `content`.
//! 3. `drive` starts each request when it is due, and `target` sends it over HTTP.
//! 4. `recorder` and `sampler` collect the measurements, and `outcome` holds the final result.

mod arrivals;
mod boot;
mod compare;
mod content;
mod difference;
mod drive;
mod faults;
mod generator;
mod histogram;
mod options;
mod origin;
mod outcome;
mod plot;
mod population;
mod progress;
mod recorder;
mod report;
mod request;
mod run;
mod sampler;
mod scenario;
mod self_check;
mod summary;
mod target;
mod thresholds;
mod usage;

use std::{fs::File, path::Path, process::ExitCode, sync::Arc};

use anyhow::{Context, Result};
use clap::Subcommand;

pub(crate) use content::Content;
pub(crate) use run::wait_for_interrupt;
use target::{Address, Target};

/// Exit code: the load generator was the bottleneck, so the results measure the generator itself.
const EXIT_BOTTLENECK: u8 = 4;
/// Exit code: a threshold was crossed.
const EXIT_THRESHOLD: u8 = 3;
/// Exit code: the service returned wrong bytes, the run produced no result, or writing the result or cleaning up
/// failed.
const EXIT_FAILED: u8 = 1;

/// The subcommands of the load harness.
#[derive(Subcommand)]
pub(crate) enum Command {
    /// Run a load scenario against an Image API service and report the latencies
    ///
    /// Exit codes: 1 for wrong bytes, no successful request, or an error while running, writing the results or cleaning
    /// up; 3 if a threshold was crossed; 4 if the harness was the bottleneck, which makes the results unreliable.
    #[command(after_help = "Example:\n  \
        glimpse-bench run ranges --endpoint http://127.0.0.1:9292 --html ranges.html")]
    Run(Box<options::Options>),
    /// List the scenarios and their defaults
    #[command(after_help = "Example:\n  glimpse-bench scenarios")]
    Scenarios,
    /// Compare the latencies of two runs, with confidence intervals
    ///
    /// Exit codes: 1 if the runs cannot be compared; 3 if a threshold was crossed; 4 if the harness was the bottleneck
    /// in either run.
    #[command(after_help = "Example:\n  \
        glimpse-bench compare old.json new.json --fail 'first-byte.p99 > 10%'")]
    Compare(compare::Options),
    /// Verify that the harness detects short server stalls on this machine (takes 6 seconds)
    ///
    /// Exit codes: 1 if the stalls are not detected; 4 if this machine is too busy to measure them.
    #[command(after_help = "Example:\n  glimpse-bench self-check")]
    SelfCheck,
    /// Delete the images that earlier runs left behind
    #[command(after_help = "Example:\n  glimpse-bench clean --endpoint http://127.0.0.1:9292")]
    Clean(Address),
}

impl Command {
    #[tokio::main]
    pub(crate) async fn run(self) -> Result<ExitCode> {
        match self {
            Self::Run(options) => {
                for file in options.json.iter().chain(&options.html) {
                    check_writable(file)?;
                }
                let (outcome, removed) = options.run().await?;
                summary::print(&outcome);
                let json = options.json.iter().map(|file| outcome.write(file));
                let html = options.html.iter();
                let html = html.map(|file| report::write(&outcome, file));
                let mut code = exit_code(&outcome);
                // A failure in one of these steps does not prevent the others.
                for error in json.chain(html).chain([removed]).filter_map(Result::err) {
                    eprintln!("bench: {error:#}");
                    code = EXIT_FAILED;
                }
                Ok(ExitCode::from(code))
            }
            Self::Scenarios => {
                summary::print_scenarios();
                Ok(ExitCode::SUCCESS)
            }
            Self::Compare(options) => Ok(ExitCode::from(options.run()?)),
            Self::SelfCheck => self_check::run().await,
            Self::Clean(address) => {
                let target = Arc::new(Target::new(&address)?);
                let removed = population::remove(&target, population::TAG).await?;
                println!("{removed} images removed");
                Ok(ExitCode::SUCCESS)
            }
        }
    }
}

/// Checks before a run that its result can be written to `file`. Leaves the file system unchanged.
fn check_writable(file: &Path) -> Result<()> {
    let new = file.symlink_metadata().is_err();
    let opened = File::options().append(true).create(true).open(file);
    opened.with_context(|| format!("writing {}", file.display()))?;
    if new {
        std::fs::remove_file(file)?;
    }
    Ok(())
}

/// Returns the exit code for a run. If several apply, the most serious one wins.
fn exit_code(outcome: &outcome::Outcome) -> u8 {
    if outcome.wrong_bytes > 0 || outcome.requests.succeeded == 0 {
        EXIT_FAILED
    } else if outcome.generator.bottleneck.is_some() {
        EXIT_BOTTLENECK
    } else if outcome.thresholds.iter().any(|one| one.crossed) {
        EXIT_THRESHOLD
    } else {
        0
    }
}
