//! Takes periodic samples of traffic and resource use during a run.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Instant,
};

use super::{drive::Load, origin::Origin, outcome::Sample, process, usage::Usage};

/// Collects the samples of one run.
pub(crate) struct Sampler {
    usage: Usage,
    origin: Option<Arc<Origin>>,
    samples: Vec<Sample>,
    /// Bytes that the origin had already sent when the first sample was taken.
    sent_before: u64,
}

impl Sampler {
    pub(crate) fn new(usage: Usage, origin: Option<Arc<Origin>>) -> Self {
        Self {
            usage,
            origin,
            samples: Vec::new(),
            sent_before: 0,
        }
    }

    /// Samples the current traffic and resource use. The first sample is the baseline for the others.
    pub(crate) async fn take_sample(&mut self, load: &Load, begin: Instant) -> Sample {
        self.usage.refresh().await;
        self.record_sample(load, begin)
    }

    /// Samples the current traffic, with the last reading of the servers' resource use.
    pub(crate) fn record_sample(&mut self, load: &Load, begin: Instant) -> Sample {
        if self.samples.is_empty() {
            self.sent_before = self.origin_bytes_sent();
        }
        let traffic = &load.target.traffic;
        let (succeeded, failed) = load.recorder.counts();
        let sample = Sample {
            seconds: begin.elapsed().as_secs_f64(),
            succeeded,
            failed,
            received_bytes: traffic.received.load(Relaxed),
            sent_bytes: traffic.sent.load(Relaxed),
            in_flight: load.in_flight.load(Relaxed),
            server_cpu_seconds: self.usage.cpu_seconds,
            server_resident_bytes: self.usage.resident_bytes,
            generator_cpu_seconds: process::own_cpu_seconds(std::process::id()),
        };
        self.samples.push(sample);
        sample
    }

    fn origin_bytes_sent(&self) -> u64 {
        self.origin.as_ref().map_or(0, |origin| origin.bytes_sent())
    }

    /// Returns a one-line status for the progress bar.
    pub(crate) fn status_line(&self) -> String {
        let speed = match self.samples.as_slice() {
            [.., before, now] => {
                (now.transferred_mib() - before.transferred_mib())
                    / (now.seconds - before.seconds).max(1e-3)
            }
            _ => 0.0,
        };
        let Sample {
            succeeded,
            failed,
            in_flight: running,
            ..
        } = self.samples.last().copied().unwrap_or_default();
        format!("{succeeded} done, {failed} failed, {running} in flight, {speed:.0} MiB/s")
    }

    /// Returns all samples, with byte and CPU counters relative to the first one, and the bytes that the origin has
    /// sent since then.
    pub(crate) fn relative_samples(self) -> (Vec<Sample>, Option<u64>) {
        let sent = self
            .origin
            .as_ref()
            .map(|_| self.origin_bytes_sent() - self.sent_before);
        let first = self.samples.first().copied().unwrap_or_default();
        let since = |sample: Sample| Sample {
            received_bytes: sample.received_bytes - first.received_bytes,
            sent_bytes: sample.sent_bytes - first.sent_bytes,
            server_cpu_seconds: sample
                .server_cpu_seconds
                .map(|cpu| cpu - first.server_cpu_seconds.unwrap_or(0.0)),
            generator_cpu_seconds: sample.generator_cpu_seconds - first.generator_cpu_seconds,
            ..sample
        };
        (self.samples.into_iter().map(since).collect(), sent)
    }
}
