//! The load harness for operators. It sends realistic client requests to any Image API and reports what the clients
//! experienced.
//!
//! A run passes through the modules in this order:
//! 1. `login` finds the service, and `options` decides which requests are sent (`scenario`) and when (`arrivals`).
//! 2. `run` checks the `footprint`, and creates the images (`population`) from self-verifying `content`.
//! 3. `drive` starts each request when it is due, and `target` sends it over HTTP.
//! 4. `recorder`, `sampler` and `stall` collect the measurements, and `outcome` holds the final result.
//! 5. `cleanup` removes the images.
//!
//! The public items are only for this crate's binary and for the benchmark suites in `bench`.

mod arrivals;
mod boot;
mod cleanup;
mod compare;
mod compare_page;
mod compare_verdict;
mod content;
mod difference;
mod drive;
mod existing;
mod faults;
mod footprint;
mod generator;
mod histogram;
mod login;
mod merge;
mod options;
mod origin;
mod outcome;
mod plot;
mod population;
pub mod process;
mod progress;
mod ramp;
mod recorder;
mod report;
mod report_files;
mod request;
mod run;
mod sampler;
mod scenario;
mod self_check;
#[cfg(test)]
mod simulated_runs;
mod stall;
mod summary;
mod target;
mod thresholds;
mod usage;
mod verdict;

use std::{process::ExitCode, sync::Arc};

use anyhow::Result;
use clap::Subcommand;

pub use content::Content;
use login::Address;
use options::Reporting;
use outcome::Outcome;
pub use run::wait_for_interrupt;
use target::Target;

/// Exit code: the load generator was the bottleneck, so the results measure the generator itself.
const EXIT_BOTTLENECK: u8 = 4;
/// Exit code: a threshold was crossed.
const EXIT_THRESHOLD: u8 = 3;
/// Exit code: the service returned wrong bytes, the run produced no result, or writing the result or cleaning up
/// failed.
const EXIT_FAILED: u8 = 1;

/// The subcommands of the load harness.
#[derive(Subcommand)]
pub enum Command {
    /// Run a load scenario against an Image API service and report the latencies
    ///
    /// Exit codes: 1 for wrong bytes, no successful request, or an error while running, writing the results or cleaning
    /// up; 3 if a threshold was crossed; 4 if the harness was the bottleneck, which makes the results unreliable.
    #[command(after_help = "Example:\n  \
        glimpse-bench run standard --os-cloud mycloud --html report.html")]
    Run(Box<options::Options>),
    /// Raise the request rate step by step, and report the highest rate that held
    ///
    /// --rate is the first rate, and --duration the length of each step. A step holds if no request fails, no --fail
    /// threshold is crossed, and the service keeps up. Exit codes: as for run; 1 also if the ramp is interrupted or the
    /// service stops working; 3 if the first step does not hold.
    #[command(after_help = "Example:\n  \
        glimpse-bench ramp ranges --os-cloud mycloud --fail 'completion.p99 > 100ms'")]
    Ramp(Box<ramp::RampOptions>),
    /// Combine the results of several machines that ran with the same --start-at
    ///
    /// Exit codes: as for run, and 1 if the results cannot be merged.
    #[command(after_help = "Example:\n  glimpse-bench merge one.json two.json --html report.html")]
    Merge(merge::MergeOptions),
    /// List the scenarios and their defaults
    #[command(after_help = "Example:\n  glimpse-bench scenarios")]
    Scenarios,
    /// Compare the latencies of two runs, or the limits of two ramps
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
    /// Delete the images that earlier runs left behind in this project
    ///
    /// The images of runs that are still in progress stay, on whichever machine those run. Finding them takes up to 30
    /// seconds.
    #[command(after_help = "Example:\n  glimpse-bench clean --os-cloud mycloud")]
    Clean(Address),
}

impl Command {
    /// Runs the command and returns its exit code.
    #[tokio::main]
    pub async fn run(self) -> Result<ExitCode> {
        match self {
            Self::Run(mut options) => {
                options.remove_old_reports()?;
                options.separate_from_other_machines();
                options.execute(None).await
            }
            Self::Ramp(ramp) => {
                ramp.run.remove_old_reports()?;
                ramp.check()?;
                ramp.announce();
                ramp.run.execute(Some(&*ramp)).await
            }
            Self::Merge(merge) => Ok(publish(&merge.run()?, &merge.reporting, Ok(()))),
            Self::Scenarios => {
                summary::print_scenarios();
                Ok(ExitCode::SUCCESS)
            }
            Self::Compare(options) => Ok(ExitCode::from(options.run()?)),
            Self::SelfCheck => self_check::run().await,
            Self::Clean(address) => {
                let target = Arc::new(Target::new(address.log_in().await?)?);
                cleanup::clean(&target).await?;
                Ok(ExitCode::SUCCESS)
            }
        }
    }
}

/// Prints and writes a result, and returns the exit code. `removed` is the result of the cleanup.
fn publish(outcome: &Outcome, reporting: &Reporting, removed: Result<()>) -> ExitCode {
    let json = reporting.json.iter().map(|file| outcome.write(file));
    let html = reporting.html.iter();
    let html = html.map(|file| report::write(outcome, file));

    // A failure in one of these steps does not prevent the others. The files come first, because the terminal may be gone.
    let results: Vec<Result<()>> = json.chain(html).chain([removed]).collect();
    summary::print(outcome);

    let mut code = exit_code(outcome);
    for error in results.into_iter().filter_map(Result::err) {
        eprintln!("bench: {error:#}");
        code = EXIT_FAILED;
    }
    ExitCode::from(code)
}

/// Returns the exit code for a run. If several apply, the most serious one wins.
fn exit_code(outcome: &Outcome) -> u8 {
    let first_step = outcome.ramp.first();
    let is_crossed = outcome.thresholds.iter().any(|one| one.crossed)
        || first_step.is_some_and(|step| step.problem.is_some());
    if outcome.wrong_bytes > 0 || outcome.requests.succeeded == 0 || outcome.ramp_failure.is_some()
    {
        EXIT_FAILED
    } else if outcome.generator.bottleneck.is_some() {
        EXIT_BOTTLENECK
    } else if is_crossed {
        EXIT_THRESHOLD
    } else {
        0
    }
}
