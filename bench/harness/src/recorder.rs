//! Collects the results of requests while a run is in progress.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use super::{
    histogram::LatencyHistogram,
    outcome::{Latency, Requests},
    request::{Failure, RequestTimings},
};

/// Number of time slices into which a run is divided, for plots over time and for comparisons.
const SLICES: u32 = 60;
/// Minimum length of a time slice.
const MIN_SLICE: Duration = Duration::from_millis(500);

/// The phases of a request whose latency is measured.
pub(crate) const PHASES: [&str; 3] = ["first-byte", "first-mib", "completion"];

/// A thread-safe collector of request results. It ignores requests that were due during the warm-up.
pub(crate) struct Recorder {
    /// The start of the measured period, after any warm-up.
    pub(crate) begin: Instant,
    duration: Duration,
    /// Length of one time slice.
    pub(crate) slice: Duration,
    slices: usize,
    measurements: Mutex<Measurements>,
}

/// The measurements collected so far.
#[derive(Default)]
pub(crate) struct Measurements {
    times: BTreeMap<(&'static str, &'static str), Vec<LatencyHistogram>>,
    pub(crate) requests: Requests,
    pub(crate) failures: BTreeMap<String, u64>,
    /// When a request last succeeded. It is used to compute `longest_gap`, the longest time between two successes.
    last_success: Duration,
    pub(crate) longest_gap: Duration,
    pub(crate) longest_stall: Duration,
    /// The start delays of requests that were not held back by the in-flight limit.
    pub(crate) lag: LatencyHistogram,
    /// Image index, offset and length of each range that was read.
    pub(crate) reads: Vec<(u32, u64, u64)>,
}

impl Recorder {
    /// Creates a recorder for the requests that are due within `duration` after `begin`.
    pub(crate) fn new(begin: Instant, duration: Duration) -> Self {
        let slice = (duration / SLICES).max(MIN_SLICE);
        Self {
            begin,
            duration,
            slice,
            slices: duration.as_micros().div_ceil(slice.as_micros()) as usize,
            measurements: Mutex::default(),
        }
    }

    /// Records the start of a request. `held` is true if it had to wait for other requests to finish.
    pub(crate) fn record_start(&self, due: Instant, held: bool) {
        let late = due.elapsed();
        if due >= self.begin {
            let mut found = self.measurements.lock();
            if held {
                found.requests.held += 1;
            } else {
                found.lag.add(late)
            }
        }
    }

    /// Records the result of a finished request.
    pub(crate) fn record_end(
        &self,
        operation: &'static str,
        watch: &RequestTimings,
        outcome: Result<Duration, Failure>,
        reads: &[(u32, u64, u64)],
    ) {
        let Some(due) = watch.due.checked_duration_since(self.begin) else {
            return;
        };
        let mut found = self.measurements.lock();
        match outcome {
            Ok(took) => {
                found.requests.succeeded += 1;
                found.reads.extend_from_slice(reads);
                let now = due + took;
                found.requests.unfinished += u64::from(now > self.duration);
                found.longest_gap = found
                    .longest_gap
                    .max(now.saturating_sub(found.last_success));
                found.last_success = found.last_success.max(now);
                let times = [watch.first_byte, watch.first_mib, Some(took)];
                let slice = (due.as_micros() / self.slice.as_micros()) as usize;
                for (phase, time) in PHASES.into_iter().zip(times) {
                    let Some(time) = time else { continue };
                    let slices = found.times.entry((operation, phase));
                    let slices =
                        slices.or_insert_with(|| vec![LatencyHistogram::default(); self.slices]);
                    if let Some(times) = slices.get_mut(slice) {
                        times.add(time);
                    }
                }
            }
            Err(failure) => {
                found.requests.failed += 1;
                *found.failures.entry(failure.kind).or_default() += 1;
            }
        }
    }

    /// Records a request that timed out before it could start.
    pub(crate) fn record_not_started(&self, operation: &'static str, due: Instant) {
        if due >= self.begin {
            self.measurements.lock().requests.not_started += 1;
        }
        let failure = Failure::new("not started in time");
        self.record_end(
            operation,
            &RequestTimings::from_due_time(due),
            Err(failure),
            &[],
        );
    }

    /// Records that the service has been stalled for this long.
    pub(crate) fn record_stall(&self, length: Duration) {
        let mut found = self.measurements.lock();
        found.longest_stall = found.longest_stall.max(length);
    }

    /// Returns the numbers of successful and failed requests so far.
    pub(crate) fn counts(&self) -> (u64, u64) {
        let found = self.measurements.lock();
        (found.requests.succeeded, found.requests.failed)
    }

    /// Takes all measurements out of the recorder. Call this after every request has finished.
    pub(crate) fn take(&self) -> (Measurements, BTreeMap<String, Latency>) {
        let mut found = std::mem::take(&mut *self.measurements.lock());
        // If the service never recovered, the gap lasts until the end of the run.
        found.longest_gap = found
            .longest_gap
            .max(self.duration.saturating_sub(found.last_success));
        let latencies = std::mem::take(&mut found.times).into_iter();
        let latencies = latencies.map(|((operation, phase), slices)| {
            (format!("{operation}.{phase}"), Latency::new(slices))
        });
        (found, latencies.collect())
    }
}
