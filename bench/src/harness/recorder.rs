//! Collects the results of requests while a run is in progress.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use anyhow::Result;
use parking_lot::Mutex;

use super::{
    histogram::Times,
    outcome::{Latency, Requests},
    request::{Failure, Watch},
};

/// Number of time slices into which a run is divided, for plots over time and for comparisons.
const SLICES: u32 = 60;
/// Minimum length of a time slice.
const SHORTEST: Duration = Duration::from_millis(500);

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
    none: Times,
    found: Mutex<Found>,
}

/// The measurements collected so far.
pub(crate) struct Found {
    times: BTreeMap<(&'static str, &'static str), Vec<Times>>,
    pub(crate) requests: Requests,
    pub(crate) failures: BTreeMap<String, u64>,
    /// When a request last succeeded. `silence` is the longest gap between two successes.
    last: Duration,
    pub(crate) silence: Duration,
    /// The start delays of requests that were not held back by the in-flight limit.
    pub(crate) lag: Times,
    /// Image index, offset and length of each range that was read.
    pub(crate) reads: Vec<(u32, u64, u64)>,
}

impl Recorder {
    /// Creates a recorder for the requests that are due within `duration` after `begin`.
    pub(crate) fn new(begin: Instant, duration: Duration) -> Result<Self> {
        let slice = (duration / SLICES).max(SHORTEST);
        let slices = duration.as_micros().div_ceil(slice.as_micros());
        Ok(Self {
            begin,
            duration,
            slice,
            slices: usize::try_from(slices)?,
            none: Times::new()?,
            found: Mutex::new(Found::new()?),
        })
    }

    /// Records the start of a request. `held` is true if it had to wait for other requests to finish.
    pub(crate) fn began(&self, due: Instant, held: bool) {
        let late = due.elapsed();
        if due >= self.begin {
            let mut found = self.found.lock();
            match held {
                true => found.requests.held += 1,
                false => found.lag.add(late),
            }
        }
    }

    /// Records the result of a finished request.
    pub(crate) fn ended(
        &self,
        operation: &'static str,
        watch: &Watch,
        outcome: Result<Duration, Failure>,
        reads: &[(u32, u64, u64)],
    ) {
        let Some(due) = watch.due.checked_duration_since(self.begin) else {
            return;
        };
        let mut found = self.found.lock();
        match outcome {
            Ok(took) => {
                found.requests.succeeded += 1;
                found.reads.extend_from_slice(reads);
                let now = due + took;
                found.silence = found.silence.max(now.saturating_sub(found.last));
                found.last = found.last.max(now);
                let times = [watch.first_byte, watch.first_mib, Some(took)];
                let slice = (due.as_micros() / self.slice.as_micros()) as usize;
                for (phase, time) in PHASES.into_iter().zip(times) {
                    let Some(time) = time else { continue };
                    let slices = found.times.entry((operation, phase));
                    let slices = slices.or_insert_with(|| vec![self.none.clone(); self.slices]);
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
    pub(crate) fn not_started(&self, operation: &'static str, due: Instant) {
        if due >= self.begin {
            self.found.lock().requests.not_started += 1;
        }
        let failure = Failure::new("not started in time");
        self.ended(operation, &Watch::since(due), Err(failure), &[]);
    }

    /// Returns the numbers of successful and failed requests so far.
    pub(crate) fn so_far(&self) -> (u64, u64) {
        let found = self.found.lock();
        (found.requests.succeeded, found.requests.failed)
    }

    /// Takes all measurements out of the recorder. Call this after every request has finished.
    pub(crate) fn take(&self) -> Result<(Found, BTreeMap<String, Latency>)> {
        let mut found = std::mem::replace(&mut *self.found.lock(), Found::new()?);
        // If the service never recovered, the gap lasts until the end of the run.
        found.silence = found.silence.max(self.duration.saturating_sub(found.last));
        let latencies = std::mem::take(&mut found.times).into_iter();
        let latencies = latencies.map(|((operation, phase), slices)| {
            Ok((format!("{operation}.{phase}"), Latency::new(slices)?))
        });
        let latencies = latencies.collect::<Result<_>>()?;
        Ok((found, latencies))
    }
}

impl Found {
    fn new() -> Result<Self> {
        Ok(Self {
            times: BTreeMap::new(),
            requests: Requests::default(),
            failures: BTreeMap::new(),
            last: Duration::ZERO,
            silence: Duration::ZERO,
            lag: Times::new()?,
            reads: Vec::new(),
        })
    }
}
