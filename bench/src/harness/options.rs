//! The command-line options of a run, and the request schedule derived from them.

use std::{collections::BTreeMap, net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use clap::builder::PossibleValuesParser;
use glimpse_host::values::{format_size, parse_duration, parse_size};
use glimpse_replication::random::Random;

use super::{
    arrivals::{ArrivalRate, Arrivals},
    drive::ScheduledRequest,
    faults::Commands,
    scenario::{ChoiceInputs, Images, Operation, SCENARIOS, Scenario},
    target::{Address, redact_url},
    thresholds::Threshold,
    usage::Source,
};

/// The options of a run.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Options {
    /// Load scenario. `glimpse-bench scenarios` describes each one
    #[arg(value_parser = PossibleValuesParser::new(SCENARIOS.iter().map(|one| one.name)))]
    pub(crate) scenario: String,
    #[command(flatten)]
    pub(crate) address: Address,
    /// Request schedule: poisson, burst, or trace:FILE with one time in seconds per line
    #[arg(long)]
    arrivals: Option<Arrivals>,
    /// Average number of requests per second
    #[arg(long)]
    rate: Option<f64>,
    /// Number of requests in each burst
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    burst: Option<u32>,
    /// Duration of the measurement
    #[arg(long, default_value = "30s", value_parser = parse_duration)]
    pub(crate) duration: Duration,
    /// Send unmeasured requests for this long before the measurement
    #[arg(long, value_parser = parse_duration)]
    pub(crate) warm_up: Option<Duration>,
    /// Number of images to create for the run
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    images: Option<u32>,
    /// Size of each image
    #[arg(long, default_value = "64MiB", value_parser = parse_size)]
    pub(crate) size: u64,
    /// Maximum number of concurrent requests. Further requests wait, and their latency includes the wait
    #[arg(long, default_value_t = 512, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub(crate) in_flight: u32,
    /// Fail a request that has not finished this long after its scheduled time
    #[arg(long, default_value = "1m", value_parser = parse_duration)]
    pub(crate) timeout: Duration,
    /// Random seed. The same seed gives the same requests at the same times
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
    /// Boot trace to replay, with an offset and a length in bytes on each line
    #[arg(long, value_name = "FILE")]
    pub(crate) boot_trace: Option<PathBuf>,
    /// Serve the image data over HTTP at this IP:PORT, and count the bytes that the service reads
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) origin: Option<SocketAddr>,
    /// Do not delete the images after the run
    #[arg(long)]
    pub(crate) keep: bool,
    #[command(flatten)]
    pub(crate) commands: Commands,
    /// PID or PID file of a local server process, whose CPU and memory use are read from /proc
    #[arg(long, value_name = "PID")]
    pid: Vec<String>,
    /// Prometheus metrics URL from which a server's CPU and memory use are read
    #[arg(long, value_name = "URL")]
    metrics: Vec<String>,
    /// Exit with 3 if this condition is true, such as 'first-byte.p99 > 50ms'
    #[arg(long, value_name = "THRESHOLD")]
    pub(crate) fail: Vec<Threshold>,
    /// Write the results to this JSON file
    #[arg(long, value_name = "FILE")]
    pub(crate) json: Option<PathBuf>,
    /// Write a report with plots to this HTML file
    #[arg(long, value_name = "FILE")]
    pub(crate) html: Option<PathBuf>,
}

/// A scenario with every parameter resolved from the command line or the scenario's defaults.
pub(crate) struct ResolvedScenario {
    pub(crate) scenario: &'static Scenario,
    pub(crate) arrivals: Arrivals,
    pub(crate) arrival_rate: ArrivalRate,
    pub(crate) images: u32,
    /// Size of each image in bytes, or 0 if the images have only metadata.
    pub(crate) size: u64,
    pub(crate) plan: Arc<[ScheduledRequest]>,
}

impl Options {
    /// Validates the options, applies the defaults and generates the request schedule.
    pub(crate) fn resolve(&self) -> Result<ResolvedScenario> {
        let scenario = Scenario::find(&self.scenario).context("no such scenario")?;
        self.commands
            .check(scenario.fault, self.address.endpoints.len())?;
        ensure!(
            self.size > 0,
            "--size must be greater than 0; for images without data, use the metadata scenario"
        );
        let arrivals = self.arrivals.clone().unwrap_or(if scenario.bursts {
            Arrivals::Burst
        } else {
            Arrivals::Poisson
        });
        ensure!(
            self.burst.is_none() || arrivals == Arrivals::Burst,
            "--burst requires --arrivals burst"
        );
        let pace = ArrivalRate {
            rate: self.rate.unwrap_or(scenario.rate),
            burst: self.burst.unwrap_or(scenario.burst),
            duration: self.duration + self.warm_up.unwrap_or_default(),
        };
        let mut numbers = Random::new(self.seed);
        let come = arrivals.generate(&pace, &mut numbers)?;
        let bursts = come.last().map_or(0, |last| last.burst + 1);
        let (images, size) = match scenario.images {
            Images::WithData(count) => (self.images.unwrap_or(count), self.size),
            Images::MetadataOnly(count) => (self.images.unwrap_or(count), 0),
            Images::OneForEachBurst => {
                let count = self.images.unwrap_or(bursts);
                let enough = count >= bursts;
                ensure!(
                    enough,
                    "--images must be at least {bursts}, so that each burst reads a cold image"
                );
                (count, self.size)
            }
        };
        let counted = self.origin.is_some();
        ensure!(
            size > 0 || !counted,
            "this scenario reads no image data; remove --origin"
        );
        let choose = come.into_iter().map(|arrival| {
            let ask = scenario.next_operation(&mut ChoiceInputs {
                arrival,
                images,
                size: size.max(1),
                rng: &mut numbers,
            });
            (arrival.due, ask)
        });
        let mut plan: Vec<ScheduledRequest> = choose.collect();
        if scenario.scan {
            let third = self.duration / 3;
            let begin = self.warm_up.unwrap_or_default() + third;
            plan.extend(
                (0..images).map(|image| (begin + third * image / images, Operation::Scan(image))),
            );
            plan.sort_by_key(|(due, _)| *due);
        }
        Ok(ResolvedScenario {
            scenario,
            arrivals,
            arrival_rate: pace,
            images,
            size,
            plan: plan.into(),
        })
    }

    /// Returns the sources from which the servers' CPU and memory use are read.
    pub(crate) fn sources(&self) -> Vec<Source> {
        let processes = self.pid.iter().cloned().map(Source::Process);
        processes
            .chain(self.metrics.iter().cloned().map(Source::Metrics))
            .collect()
    }

    /// Returns the settings to show in the report, keyed by command-line option. They never include a token or
    /// password.
    pub(crate) fn settings(&self, settled: &ResolvedScenario) -> BTreeMap<String, String> {
        let mut all = BTreeMap::new();
        let mut add = |name: &str, value: String| drop(all.insert(name.to_owned(), value));
        let endpoints = self.address.endpoints.iter();
        let endpoints: Vec<String> = endpoints.map(|url| redact_url(url)).collect();
        add("endpoint", endpoints.join(" "));
        add("arrivals", settled.arrivals.to_string());
        if !matches!(settled.arrivals, Arrivals::Trace(_)) {
            add("rate", settled.arrival_rate.rate.to_string());
        }
        if settled.arrivals == Arrivals::Burst {
            add("burst", settled.arrival_rate.burst.to_string());
        }
        add("duration", format!("{}s", self.duration.as_secs_f64()));
        if let Some(time) = self.warm_up {
            add("warm-up", format!("{}s", time.as_secs_f64()));
        }
        add("images", settled.images.to_string());
        if settled.size > 0 {
            add("size", format_size(settled.size));
        }
        add("in-flight", self.in_flight.to_string());
        add("timeout", format!("{}s", self.timeout.as_secs_f64()));
        add("seed", self.seed.to_string());
        if let Some(file) = &self.boot_trace {
            add("boot-trace", file.display().to_string());
        }
        if let Some(address) = self.origin {
            add("origin", address.to_string());
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Program {
        #[command(flatten)]
        options: Options,
    }

    fn resolve_args(words: &str) -> Result<ResolvedScenario> {
        let words = ["run"].into_iter().chain(words.split(' '));
        let program = Program::try_parse_from(words.chain(["--endpoint", "http://image"]))?;
        program.options.resolve()
    }

    #[test]
    fn scan_runs_in_middle_third_of_measurement() {
        let settled = resolve_args("mixed --warm-up 60s --duration 30s").unwrap();
        let scans = settled
            .plan
            .iter()
            .filter(|(_, ask)| matches!(ask, Operation::Scan(_)));
        let seconds: Vec<u64> = scans.map(|(due, _)| due.as_secs()).collect();
        assert_eq!((seconds.len(), seconds[0]), (settled.images as usize, 70));
        assert!(seconds.iter().all(|second| (70..80).contains(second)));
    }

    #[test]
    fn burst_option_requires_burst_arrivals() {
        assert!(resolve_args("ranges --burst 50").is_err());
        assert!(resolve_args("ranges --burst 50 --arrivals burst").is_ok());
        assert!(resolve_args("warm-storm --burst 50").is_ok());
    }
}
