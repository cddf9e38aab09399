//! What a run found, as its JSON file has it. The manual (`bench/README.md`) says what each figure means.

use std::{collections::BTreeMap, path::Path};

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};

use super::times::Times;

/// Form of the file; another one is refused.
const FORMAT: u32 = 1;

/// All of a run. Times are milliseconds unless a name says otherwise.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Outcome {
    pub(crate) format: u32,
    pub(crate) scenario: String,
    /// Seconds since the Unix epoch.
    pub(crate) began: u64,
    /// How long requests were due, without the warm-up.
    pub(crate) seconds: f64,
    /// What the run was told, in the words of the command line.
    pub(crate) settings: BTreeMap<String, String>,
    pub(crate) requests: Requests,
    /// Failed requests by what they met.
    pub(crate) failures: BTreeMap<String, u64>,
    pub(crate) wrong_bytes: u64,
    pub(crate) longest_silence_ms: f64,
    /// By operation and phase, as `download.first-byte`.
    pub(crate) latencies: BTreeMap<String, Latency>,
    /// Seconds of one slice of the latencies.
    pub(crate) slice_seconds: f64,
    pub(crate) samples: Vec<Sample>,
    pub(crate) events: Vec<Event>,
    pub(crate) traffic: Volume,
    pub(crate) server: Server,
    pub(crate) store: Option<Store>,
    pub(crate) generator: Generator,
    pub(crate) thresholds: Vec<Judged>,
}

/// How many there were.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Requests {
    pub(crate) due: u64,
    pub(crate) succeeded: u64,
    /// With those that were not started.
    pub(crate) failed: u64,
    /// Given up before they began, because too many others ran.
    pub(crate) not_started: u64,
    /// Begun later than they were due for that reason.
    pub(crate) held: u64,
    /// Times that another endpoint was asked after one had failed.
    pub(crate) retries: u64,
}

/// Times of one phase of one operation.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Latency {
    pub(crate) count: u64,
    pub(crate) mean: f64,
    pub(crate) p50: f64,
    pub(crate) p90: f64,
    pub(crate) p99: f64,
    #[serde(rename = "p99.9")]
    pub(crate) p99_9: f64,
    pub(crate) max: f64,
    /// `[microseconds, count]`.
    pub(crate) histogram: Times,
    /// The same for each slice of the time, by when requests were due.
    pub(crate) slices: Vec<Times>,
}

impl Latency {
    /// Of the slices of a run.
    pub(crate) fn new(slices: Vec<Times>) -> Result<Self> {
        let mut all = Times::new()?;
        slices.iter().for_each(|slice| all.merge(slice));
        Ok(Self {
            count: all.count(),
            mean: all.mean(),
            p50: all.percentile(50.0),
            p90: all.percentile(90.0),
            p99: all.percentile(99.0),
            p99_9: all.percentile(99.9),
            max: all.percentile(100.0),
            histogram: all,
            slices,
        })
    }
}

/// How things stood at a moment. What grows, grows from the beginning of the run.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Sample {
    pub(crate) seconds: f64,
    pub(crate) succeeded: u64,
    pub(crate) failed: u64,
    pub(crate) received_bytes: u64,
    pub(crate) sent_bytes: u64,
    pub(crate) in_flight: u64,
    pub(crate) server_cpu_seconds: Option<f64>,
    pub(crate) server_resident_bytes: Option<u64>,
    pub(crate) generator_cpu_seconds: f64,
}

impl Sample {
    /// The one that was taken closest to that second. Rates are those until the end of a run, not until its last request
    /// was given up.
    pub(crate) fn nearest(samples: &[Self], seconds: f64) -> Self {
        let apart = |sample: &Self| (sample.seconds - seconds).abs();
        let nearest = samples
            .iter()
            .min_by(|one, other| apart(one).total_cmp(&apart(other)));
        nearest.copied().unwrap_or_default()
    }

    /// Image data that came and went, in MiB.
    pub(crate) fn mib(&self) -> f64 {
        (self.received_bytes + self.sent_bytes) as f64 / 1_048_576.0
    }
}

/// Something that was done to the service.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Event {
    pub(crate) seconds: f64,
    pub(crate) what: String,
}

/// Bytes of images that came and went.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Volume {
    pub(crate) received_bytes: u64,
    pub(crate) sent_bytes: u64,
    /// While requests were due.
    pub(crate) mib_per_second: f64,
}

/// What the run cost the service; what is not known is null.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Server {
    pub(crate) cpu_seconds: Option<f64>,
    /// For each GiB that came or went.
    pub(crate) cpu_seconds_per_gib: Option<f64>,
    /// The most that was seen.
    pub(crate) resident_bytes: Option<u64>,
}

/// What the service read from the store of the harness.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Store {
    pub(crate) read_bytes: u64,
    /// Of what clients read, each byte once.
    pub(crate) distinct_bytes: u64,
    /// The one by the other.
    pub(crate) amplification: f64,
}

/// How the harness itself did.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Generator {
    /// How much later than due requests began, where nothing but this machine held them back.
    pub(crate) lag_p50: f64,
    pub(crate) lag_p99: f64,
    pub(crate) lag_max: f64,
    pub(crate) cpu_seconds: f64,
    pub(crate) cores: usize,
    /// Why the figures say more of the harness than of the service.
    pub(crate) bottleneck: Option<String>,
}

/// A threshold and what came of it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Judged {
    /// As it was written.
    pub(crate) rule: String,
    /// Null: nothing was measured that it speaks of, by which it counts as crossed.
    pub(crate) value: Option<f64>,
    pub(crate) crossed: bool,
}

impl Outcome {
    pub(crate) const FORMAT: u32 = FORMAT;

    pub(crate) fn read(file: &Path) -> Result<Self> {
        let text = glimpse_text::read_at_most(file, 1 << 30);
        let text = text.with_context(|| format!("reading {}", file.display()))?;
        let outcome: Self = serde_json::from_str(&text)
            .with_context(|| format!("{} is no outcome of a run", file.display()))?;
        ensure!(
            outcome.format == FORMAT,
            "{}: another format",
            file.display()
        );
        Ok(outcome)
    }

    pub(crate) fn write(&self, file: &Path) -> Result<()> {
        let text = serde_json::to_vec(self)?;
        std::fs::write(file, text).with_context(|| format!("writing {}", file.display()))
    }

    /// The times of a phase (`first-byte`) of all operations, or of one (`download.first-byte`).
    pub(crate) fn times(&self, name: &str) -> Result<Option<Times>> {
        let mut all = Times::new()?;
        for (key, latency) in &self.latencies {
            if key == name || key.split_once('.').is_some_and(|(_, phase)| phase == name) {
                all.merge(&latency.histogram);
            }
        }
        Ok(Some(all).filter(|all| all.count() > 0))
    }
}
