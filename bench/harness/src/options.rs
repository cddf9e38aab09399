//! The command-line options of a run, and the request schedule derived from them.

use std::{collections::BTreeMap, net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use anyhow::{Result, ensure};
use clap::builder::PossibleValuesParser;
use glimpse_base::{
    random::Random,
    values::{format_size, parse_duration, parse_size},
};
use jiff::Timestamp;

use super::{
    arrivals::{ArrivalRate, Arrivals},
    content::DataKind,
    drive::ScheduledRequest,
    faults::Commands,
    login::Address,
    report_files,
    scenario::{ChoiceInputs, Images, Operation, SCENARIOS, Scenario},
    thresholds::Threshold,
    usage::Source,
};

/// The seed of the request schedule if `--seed` is not given.
const DEFAULT_SCHEDULE_SEED: u64 = 1;

/// How far ahead `--start-at` may be, in seconds.
const MAX_START_DELAY: i64 = 86_400;

/// The options of a run.
#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Load scenario. `glimpse-bench scenarios` describes each one
    #[arg(value_parser = PossibleValuesParser::new(SCENARIOS.iter().map(|one| one.name)))]
    pub(crate) scenario: String,
    #[command(flatten)]
    pub(crate) address: Address,
    /// Request schedule: poisson, burst, or trace:FILE with one time in seconds per line
    #[arg(long)]
    pub(crate) arrivals: Option<Arrivals>,
    /// Average number of requests per second
    #[arg(long)]
    pub(crate) rate: Option<f64>,
    /// Number of requests in each burst
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    burst: Option<u32>,
    /// Duration of the measurement [default: 30s, or 2m for standard]
    #[arg(long, value_parser = parse_duration)]
    duration: Option<Duration>,
    /// Create the images, and then wait until this time, in Unix seconds or as 2030-01-31T12:00:00Z. Use it to run on
    /// several machines at once
    #[arg(long, value_name = "TIME", value_parser = parse_start_time)]
    pub(crate) start_at: Option<Timestamp>,
    /// Send unmeasured requests for this long before the measurement
    #[arg(long, value_parser = parse_duration)]
    pub(crate) warm_up: Option<Duration>,
    /// Number of images to create for the run
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    images: Option<u32>,
    /// Size of each image that is created [default: 64MiB, or 16MiB for standard]
    #[arg(long, value_parser = parse_size)]
    size: Option<u64>,
    /// Kind of data in the images that are created
    #[arg(long, value_name = "KIND", value_enum, default_value = "random")]
    pub(crate) data: DataKind,
    /// Read this existing image instead of creating images. It is never changed
    #[arg(long, value_name = "ID", conflicts_with_all = ["images", "origin"])]
    pub(crate) image: Option<String>,
    /// Maximum number of concurrent requests. Further requests wait, and their latency includes the wait
    #[arg(long, default_value_t = 512, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub(crate) in_flight: u32,
    /// Fail a request that has not finished this long after its scheduled time
    #[arg(long, default_value = "1m", value_parser = parse_duration)]
    pub(crate) timeout: Duration,
    /// Random seed. The same seed gives the same requests at the same times, and the same image data [default: the
    /// same requests, but new data in each run]
    #[arg(long)]
    seed: Option<u64>,
    /// Boot trace to replay, with an offset and a length in bytes on each line
    #[arg(long, value_name = "FILE")]
    pub(crate) boot_trace: Option<PathBuf>,
    /// Serve the image data over HTTP at this IP:PORT, and count the bytes that the service reads
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) origin: Option<SocketAddr>,
    /// Do not delete the images after the run
    #[arg(long)]
    pub(crate) keep: bool,
    /// Say what the run would create and check the quota, but create nothing
    #[arg(long)]
    pub(crate) dry_run: bool,
    #[command(flatten)]
    pub(crate) commands: Commands,
    /// PID or PID file of a local server process, whose CPU and memory use are read from /proc
    #[arg(long, value_name = "PID")]
    pid: Vec<String>,
    /// Prometheus metrics URL from which a server's CPU and memory use are read
    #[arg(long, value_name = "URL")]
    metrics: Vec<String>,
    #[command(flatten)]
    pub(crate) reporting: Reporting,
}

/// How a result is judged, and where it is written.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Reporting {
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

impl Reporting {
    pub(crate) fn files(&self) -> impl Iterator<Item = &PathBuf> {
        self.json.iter().chain(&self.html)
    }
}

/// A scenario with every parameter resolved from the command line or the scenario's defaults.
pub(crate) struct ResolvedScenario {
    pub(crate) scenario: &'static Scenario,
    pub(crate) arrivals: Arrivals,
    pub(crate) arrival_rate: ArrivalRate,
    /// Length of the measurement, without the warm-up.
    pub(crate) duration: Duration,
    pub(crate) images: u32,
    /// Size of each image in bytes, or 0 if the images have only metadata.
    pub(crate) size: u64,
    /// Size of each image that a request uploads.
    pub(crate) upload_size: u64,
    pub(crate) plan: Arc<[ScheduledRequest]>,
}

fn parse_start_time(text: &str) -> Result<Timestamp, String> {
    let time = match text.parse() {
        Ok(seconds) => Timestamp::from_second(seconds),
        Err(_) => text.parse(),
    };
    let time = time.map_err(|_| "expected Unix seconds, or a time such as 2030-01-31T12:00:00Z")?;
    let delay = time.as_second() - Timestamp::now().as_second();
    if !(1..=MAX_START_DELAY).contains(&delay) {
        return Err(format!("{time} is not within the next 24 hours"));
    }
    Ok(time)
}

fn random_seed() -> u64 {
    let (high, low) = uuid::Uuid::new_v4().as_u64_pair();
    high ^ low
}

impl Options {
    /// Removes the files that this run is going to replace. A dry run replaces none.
    pub(crate) fn remove_old_reports(&self) -> Result<()> {
        if self.dry_run {
            return Ok(());
        }
        report_files::remove_old(self.reporting.files(), &[])
    }

    /// Gives a run with a common start time its own schedule. Otherwise all machines would send each request at the
    /// same moment.
    pub(crate) fn separate_from_other_machines(&mut self) {
        if self.start_at.is_some() {
            self.seed.get_or_insert_with(random_seed);
        }
    }

    /// Returns a seed for the image data. It is new unless `--seed` is given, so that no cache holds the data already.
    pub(crate) fn data_seed(&self) -> u64 {
        self.seed.unwrap_or_else(random_seed)
    }

    /// Validates the options, applies the defaults and generates the request schedule. `existing_size` is the size of
    /// the image that `--image` names.
    pub(crate) fn resolve(&self, existing_size: Option<u64>) -> Result<ResolvedScenario> {
        let scenario = Scenario::find(&self.scenario)?;
        let duration = self.duration.unwrap_or(scenario.duration);
        let upload_size = self.size.unwrap_or(scenario.size);
        self.commands
            .check(scenario.fault, self.address.endpoints.len())?;
        ensure!(
            upload_size > 0,
            "--size must be greater than 0; for images without data, use the metadata scenario"
        );
        ensure!(
            existing_size.is_none() || scenario.only_reads_its_images(),
            "the scenario {} needs images of its own; remove --image",
            scenario.name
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
            duration: duration + self.warm_up.unwrap_or_default(),
        };
        let mut numbers = Random::new(self.seed.unwrap_or(DEFAULT_SCHEDULE_SEED));
        let come = arrivals.generate(&pace, &mut numbers)?;
        let bursts = come.last().map_or(0, |last| last.burst + 1);
        let (images, size) = match scenario.images {
            Images::WithData(count) => match existing_size {
                Some(size) => (1, size),
                None => (self.images.unwrap_or(count), upload_size),
            },
            Images::MetadataOnly(count) => (self.images.unwrap_or(count), 0),
            Images::OneForEachBurst => {
                let count = self.images.unwrap_or(bursts);
                let enough = count >= bursts;
                ensure!(
                    enough,
                    "--images must be at least {bursts}, so that each burst reads a cold image"
                );
                (count, upload_size)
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
            let third = duration / 3;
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
            duration,
            images,
            size,
            upload_size,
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
    pub(crate) fn settings(
        &self,
        settled: &ResolvedScenario,
        endpoints: String,
    ) -> BTreeMap<String, String> {
        let mut all = BTreeMap::new();
        let mut add = |name: &str, value: String| drop(all.insert(name.to_owned(), value));
        add("endpoint", endpoints);
        add("arrivals", settled.arrivals.to_string());
        if !matches!(settled.arrivals, Arrivals::Trace(_)) {
            add("rate", settled.arrival_rate.rate.to_string());
        }
        if settled.arrivals == Arrivals::Burst {
            add("burst", settled.arrival_rate.burst.to_string());
        }
        add("duration", format!("{}s", settled.duration.as_secs_f64()));
        if let Some(time) = self.warm_up {
            add("warm-up", format!("{}s", time.as_secs_f64()));
        }
        if let Some(time) = self.start_at {
            add("start-at", time.to_string());
        }
        match &self.image {
            Some(id) => add("image", id.clone()),
            None => add("images", settled.images.to_string()),
        }
        if settled.size > 0 {
            add("size", format_size(settled.size));
        }
        if self.data != DataKind::Random {
            add("data", self.data.name().to_owned());
        }
        add("in-flight", self.in_flight.to_string());
        add("timeout", format!("{}s", self.timeout.as_secs_f64()));
        if let Some(seed) = self.seed {
            add("seed", seed.to_string());
        }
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
        program.options.resolve(None)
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
