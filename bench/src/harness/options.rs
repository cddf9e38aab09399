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

/// What a run is told.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Options {
    /// What is asked of the service; `glimpse-bench scenarios` explains each
    #[arg(value_parser = PossibleValuesParser::new(SCENARIOS.iter().map(|one| one.name)))]
    pub(crate) scenario: String,
    #[command(flatten)]
    pub(crate) address: Address,
    /// How requests come: poisson, burst, or trace:FILE with a time in seconds on each line
    #[arg(long)]
    arrivals: Option<Arrivals>,
    /// Requests a second, on the average
    #[arg(long)]
    rate: Option<f64>,
    /// Requests of a burst
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    burst: Option<u32>,
    /// How long requests come
    #[arg(long, default_value = "30s", value_parser = parse_duration)]
    pub(crate) duration: Duration,
    /// So long before that requests come that do not count
    #[arg(long, value_parser = parse_duration)]
    pub(crate) warm_up: Option<Duration>,
    /// Images that are made for the run
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    images: Option<u32>,
    /// Size of each
    #[arg(long, default_value = "64MiB", value_parser = parse_size)]
    pub(crate) size: u64,
    /// Requests that run at once at most; what is due meanwhile waits, and its time counts
    #[arg(long, default_value_t = 512, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub(crate) in_flight: u32,
    /// A request that is not done so long after it was due has failed
    #[arg(long, default_value = "1m", value_parser = parse_duration)]
    pub(crate) timeout: Duration,
    /// Same seed, same requests at the same times
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
    /// Reads of a boot, as an offset and a length in bytes on each line
    #[arg(long, value_name = "FILE")]
    pub(crate) boot_trace: Option<PathBuf>,
    /// Serve the images' data here, IP:PORT, as a store of the web that counts what the service reads
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) origin: Option<SocketAddr>,
    /// Leave the images of the run where they are
    #[arg(long)]
    pub(crate) keep: bool,
    #[command(flatten)]
    pub(crate) commands: Commands,
    /// A server process of this machine, or the file that holds its id: CPU and memory are read from /proc
    #[arg(long, value_name = "PID")]
    pid: Vec<String>,
    /// Metrics of a server, in the text format of Prometheus: CPU and memory are read from there
    #[arg(long, value_name = "URL")]
    metrics: Vec<String>,
    /// Fail (exit code 3) where this holds, as 'first-byte.p99 > 50ms'
    #[arg(long, value_name = "THRESHOLD")]
    pub(crate) fail: Vec<Threshold>,
    /// Write the outcome there
    #[arg(long, value_name = "FILE")]
    pub(crate) json: Option<PathBuf>,
    /// Write a report there, one file with plots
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
            "images without data are those of the scenario metadata"
        );
        let arrivals = self.arrivals.clone().unwrap_or(match scenario.bursts {
            true => Arrivals::Burst,
            false => Arrivals::Poisson,
        });
        ensure!(
            self.burst.is_none() || arrivals == Arrivals::Burst,
            "--burst is for requests that come in bursts (--arrivals burst)"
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
                    "{bursts} bursts need as many images, or later ones are not cold"
                );
                (count, self.size)
            }
        };
        let counted = self.origin.is_some();
        ensure!(
            size > 0 || !counted,
            "this scenario reads no data: it needs no --origin"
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
    fn a_scan_comes_in_the_second_third_of_what_counts() {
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
    fn a_burst_is_refused_where_requests_come_alone() {
        assert!(resolve_args("ranges --burst 50").is_err());
        assert!(resolve_args("ranges --burst 50 --arrivals burst").is_ok());
        assert!(resolve_args("warm-storm --burst 50").is_ok());
    }
}
