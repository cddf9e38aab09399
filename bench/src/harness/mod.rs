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

/// What an operator can ask for.
#[derive(Subcommand)]
pub(crate) enum Command {
    /// Load an image service and say what its clients saw
    ///
    /// Exit code: 0, or 1: wrong bytes came, or the run could not be made, written or cleaned up after; 3: a threshold was
    /// crossed; 4: this machine was the bottleneck, so that the figures say little of the service.
    Run(Box<options::Options>),
    /// Explain the scenarios
    Scenarios,
    /// Say what became slower or faster from one run to another, and how sure that is
    ///
    /// Exit code: 0, or 1: they cannot be compared; 3: a threshold was crossed; 4: in one of them the machine that asked
    /// was the bottleneck.
    Compare(compare::Options),
    /// Prove on this machine that a server that stops for a moment is seen, in 6 seconds
    ///
    /// Exit code: 0, or 1: it is not seen; 4: this machine is too busy to tell.
    SelfCheck,
    /// Remove the images that runs have left behind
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
