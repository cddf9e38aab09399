//! The result of a run, in the form in which it is saved as JSON. `docs/reference/load-test.md` explains each value.

use std::{collections::BTreeMap, path::Path};

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};

use super::{histogram::LatencyHistogram, stall};

/// Version of the file format. Files with any other version are rejected.
const FORMAT: u32 = 1;

/// The complete result of a run. Times are in milliseconds unless the field name says otherwise.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Outcome {
    pub(crate) format: u32,
    pub(crate) scenario: String,
    /// The tag of the run, or of each run that was merged.
    #[serde(default)]
    pub(crate) runs: Vec<String>,
    /// Start of the run, in seconds since the Unix epoch.
    pub(crate) began: u64,
    /// Length of the period in which requests were due, excluding the warm-up.
    pub(crate) seconds: f64,
    /// The settings of the run, keyed by command-line option.
    pub(crate) settings: BTreeMap<String, String>,
    pub(crate) requests: Requests,
    /// Number of failed requests for each kind of failure.
    pub(crate) failures: BTreeMap<String, u64>,
    pub(crate) wrong_bytes: u64,
    pub(crate) longest_silence_ms: f64,
    /// The longest time in which requests waited without any progress.
    #[serde(default)]
    pub(crate) longest_stall_ms: Option<f64>,
    /// Latencies keyed by operation and phase, such as `download.first-byte`.
    pub(crate) latencies: BTreeMap<String, Latency>,
    /// Length of one time slice of the latencies, in seconds.
    pub(crate) slice_seconds: f64,
    pub(crate) samples: Vec<Sample>,
    pub(crate) events: Vec<Event>,
    pub(crate) traffic: Volume,
    pub(crate) server: Server,
    pub(crate) store: Option<Store>,
    pub(crate) generator: Generator,
    pub(crate) thresholds: Vec<ThresholdResult>,
    /// The steps of a ramp, in the order in which they ran.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) ramp: Vec<RampStep>,
    /// Why a ramp ended before it had found the limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) ramp_failure: Option<String>,
}

/// The result of one rate of a ramp.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct RampStep {
    /// The target request rate. The actual rate differs, because requests are sent at random times.
    #[serde(default)]
    pub(crate) requested_rate: f64,
    /// The requests that were due per second.
    pub(crate) rate: f64,
    pub(crate) mib_per_second: f64,
    pub(crate) completion_p99: Option<f64>,
    #[serde(default)]
    pub(crate) longest_stall_ms: f64,
    /// Why the step did not hold, or null if it held.
    pub(crate) problem: Option<String>,
}

/// The request counts of a run.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Requests {
    pub(crate) due: u64,
    pub(crate) succeeded: u64,
    /// Failed requests, including those that never started.
    pub(crate) failed: u64,
    /// Requests that timed out before they could start, because too many others were in flight.
    pub(crate) not_started: u64,
    /// Requests that started late because too many others were in flight.
    pub(crate) held: u64,
    /// Number of times a request was retried at another endpoint after a failure.
    pub(crate) retries: u64,
    /// Successful requests that were still running when the scheduled period ended.
    #[serde(default)]
    pub(crate) unfinished: u64,
}

/// Latency statistics for one phase of one operation.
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
    /// The histogram of the whole run, serialized as `[microseconds, count]` pairs.
    pub(crate) histogram: LatencyHistogram,
    /// One histogram for each time slice. A request belongs to the slice in which it was due.
    pub(crate) slices: Vec<LatencyHistogram>,
}

impl Latency {
    /// Computes the statistics of a run from the histograms of its time slices.
    pub(crate) fn new(slices: Vec<LatencyHistogram>) -> Self {
        let mut all = LatencyHistogram::default();
        slices.iter().for_each(|slice| all.merge(slice));
        Self {
            count: all.count(),
            mean: all.mean(),
            p50: all.percentile(50.0),
            p90: all.percentile(90.0),
            p99: all.percentile(99.0),
            p99_9: all.percentile(99.9),
            max: all.percentile(100.0),
            histogram: all,
            slices,
        }
    }
}

/// A snapshot of a run's progress. Counters are cumulative from the start of the run.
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
    /// Returns the sample taken closest to `seconds`. This is used to compute rates up to the scheduled end of a run,
    /// instead of up to the moment when its last request timed out.
    pub(crate) fn nearest(samples: &[Self], seconds: f64) -> Self {
        let apart = |sample: &Self| (sample.seconds - seconds).abs();
        let nearest = samples
            .iter()
            .min_by(|one, other| apart(one).total_cmp(&apart(other)));
        nearest.copied().unwrap_or_default()
    }

    /// Returns the total image data received and sent, in MiB.
    pub(crate) fn transferred_mib(&self) -> f64 {
        self.received_bytes.saturating_add(self.sent_bytes) as f64 / 1_048_576.0
    }
}

/// An event during the run, such as a server being stopped or started.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Event {
    pub(crate) seconds: f64,
    pub(crate) what: String,
}

/// The amount of image data received and sent.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Volume {
    pub(crate) received_bytes: u64,
    pub(crate) sent_bytes: u64,
    /// Average throughput over the period in which requests were due.
    pub(crate) mib_per_second: f64,
}

/// The resources that the service used during the run. Unknown values are null.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Server {
    pub(crate) cpu_seconds: Option<f64>,
    /// CPU seconds per GiB of image data transferred in either direction.
    pub(crate) cpu_seconds_per_gib: Option<f64>,
    /// The highest resident memory observed.
    pub(crate) resident_bytes: Option<u64>,
}

/// How much the service read from the harness's origin server, the HTTP store that holds the test images.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Store {
    pub(crate) read_bytes: u64,
    /// Number of image bytes that clients read, counting each byte only once.
    pub(crate) distinct_bytes: u64,
    /// `read_bytes` divided by `distinct_bytes`.
    pub(crate) amplification: f64,
}

/// How well the load generator itself performed.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Generator {
    /// Median delay between a request's due time and its start. The lag statistics exclude requests that were held back
    /// by the in-flight limit.
    pub(crate) lag_p50: f64,
    pub(crate) lag_p99: f64,
    pub(crate) lag_max: f64,
    pub(crate) cpu_seconds: f64,
    pub(crate) cores: usize,
    /// If the load generator was the bottleneck, the reason for that conclusion.
    pub(crate) bottleneck: Option<String>,
}

/// A threshold and the result of checking it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ThresholdResult {
    /// The threshold as the user wrote it.
    pub(crate) rule: String,
    /// The measured value, or null if there is none. A threshold without a value counts as crossed.
    pub(crate) value: Option<f64>,
    pub(crate) crossed: bool,
}

impl Outcome {
    pub(crate) const FORMAT: u32 = FORMAT;

    pub(crate) fn read(file: &Path) -> Result<Self> {
        let text = glimpse_base::text::read_at_most(file, 1 << 30);
        let text = text.with_context(|| format!("reading {}", file.display()))?;
        let outcome: Self = serde_json::from_str(&text)
            .with_context(|| format!("{} is not a results file of `run --json`", file.display()))?;
        ensure!(
            outcome.format == FORMAT,
            "{}: unsupported format version",
            file.display()
        );
        Ok(outcome)
    }

    pub(crate) fn write(&self, file: &Path) -> Result<()> {
        let text = serde_json::to_vec(self)?;
        std::fs::write(file, text).with_context(|| format!("writing {}", file.display()))
    }

    /// Returns the value of a setting, or a dash if the run did not have it.
    pub(crate) fn setting(&self, name: &str) -> &str {
        self.settings.get(name).map_or("-", String::as_str)
    }

    /// Returns the longest stall in milliseconds. The files of 0.3.0 lack it, but their samples give an estimate.
    pub(crate) fn longest_stall(&self) -> f64 {
        self.longest_stall_ms
            .unwrap_or_else(|| stall::longest_in_samples(&self.samples))
    }

    /// Returns the most frequent kind of failure, or `None` if no request failed.
    pub(crate) fn commonest_failure(&self) -> Option<&str> {
        let (kind, _) = self.failures.iter().max_by_key(|(_, count)| **count)?;
        Some(kind)
    }

    /// Returns the histogram of a phase, either across all operations (`first-byte`) or for one
    /// (`download.first-byte`). Returns `None` if it would be empty.
    pub(crate) fn histogram(&self, name: &str) -> Option<LatencyHistogram> {
        let mut all = LatencyHistogram::default();
        for (key, latency) in &self.latencies {
            if key == name || key.split_once('.').is_some_and(|(_, phase)| phase == name) {
                all.merge(&latency.histogram);
            }
        }
        (all.count() > 0).then_some(all)
    }
}
