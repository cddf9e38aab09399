//! Samples the traffic counters in the background, so that the console can plot the last hour as soon as it opens.

use std::{
    collections::VecDeque,
    sync::Arc,
    time::{Duration, Instant},
};

use glimpse_base::clock::{Clock as _, SystemClock};
use parking_lot::Mutex;
use serde::Serialize;

use crate::metrics::RequestRecorder;

const INTERVAL_SECONDS: usize = 2;

/// The samples of one hour. Not configurable, because Prometheus is the place for a longer history.
const MAX_SAMPLES: usize = 3600 / INTERVAL_SECONDS + 1;

/// Maximum number of intervals in a response. Longer periods get longer intervals.
const MAX_INTERVALS: usize = 150;

/// The traffic since the process started.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct Totals {
    /// Cache hits. A node counts them in chunks, and an edge in bytes.
    pub hits: u64,
    /// Cache misses, in the same unit as `hits`.
    pub misses: u64,
    /// Bytes of image data sent to clients.
    pub sent: u64,
    /// Bytes of image data fetched from stores and peers, or from the upstream.
    pub fetched: u64,
}

#[derive(Debug, Serialize)]
pub(super) struct Sample {
    /// Seconds since the Unix epoch.
    time: f64,
    #[serde(flatten)]
    totals: Totals,
    requests: u64,
    errors: u64,
}

/// The traffic, and the numbers of requests and of server errors.
type Reading = (Totals, (u64, u64));

/// The most recent samples, oldest first, each with its sequence number. Times are monotonic, so that a step of the
/// wall clock does not distort the rates.
#[derive(Default)]
pub struct History(Mutex<VecDeque<(usize, Instant, Reading)>>);

impl History {
    /// Samples `source` with `read` until either it or the history is dropped. `read` must not block.
    pub fn start<S: Send + Sync + 'static>(source: &Arc<S>, read: fn(&S) -> Totals) -> Arc<Self> {
        Self::start_with_requests(source, read, None)
    }

    /// Like [`Self::start`], but also samples the requests and errors that `recorder` counts.
    pub fn start_with_requests<S: Send + Sync + 'static>(
        source: &Arc<S>,
        read: fn(&S) -> Totals,
        recorder: Option<Arc<RequestRecorder>>,
    ) -> Arc<Self> {
        let read = move |source: &S| {
            let requests = recorder
                .as_ref()
                .map(|recorder| recorder.requests_and_errors());
            (read(source), requests.unwrap_or_default())
        };
        let history = Arc::new(Self::default());
        history.add_sample(read(source));

        // Outside a runtime, the history keeps only its first sample.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else {
            return history;
        };
        let weak_history = Arc::downgrade(&history);
        let source = Arc::downgrade(source);
        runtime.spawn(async move {
            loop {
                tokio::time::sleep(Duration::from_secs(INTERVAL_SECONDS as u64)).await;
                match weak_history.upgrade().zip(source.upgrade()) {
                    Some((history, source)) => history.add_sample(read(&source)),
                    None => return,
                }
            }
        });
        history
    }

    fn add_sample(&self, reading: Reading) {
        let mut samples = self.0.lock();
        let number = samples.back().map_or(0, |(last, ..)| last + 1);
        if samples.len() == MAX_SAMPLES {
            samples.pop_front();
        }
        samples.push_back((number, Instant::now(), reading));
    }

    /// Returns the numbers of requests and of server errors in the last `seconds`.
    pub fn requests_and_errors(&self, seconds: usize) -> (u64, u64) {
        let samples = self.0.lock();
        let first = samples.len().saturating_sub(seconds / INTERVAL_SECONDS + 1);
        match (samples.get(first), samples.back()) {
            (Some((.., (_, then))), Some((.., (_, now)))) => {
                (now.0.saturating_sub(then.0), now.1.saturating_sub(then.1))
            }
            _ => (0, 0),
        }
    }

    /// Returns the samples of the last `seconds`. They are thinned by sequence number, so that the same ones are chosen
    /// each time and a plot does not change its shape as it moves.
    pub(super) fn recent_samples(&self, seconds: usize) -> Vec<Sample> {
        let intervals = (seconds / INTERVAL_SECONDS).clamp(1, MAX_SAMPLES - 1);
        let step = intervals.div_ceil(MAX_INTERVALS);
        let samples = self.0.lock();
        let now = SystemClock::default().wall();
        let recent = samples
            .iter()
            .skip(samples.len().saturating_sub(intervals + 1));
        let chosen = recent.filter(|(number, ..)| number.is_multiple_of(step));
        let sample =
            |&(_, taken, (totals, (requests, errors))): &(usize, Instant, Reading)| Sample {
                time: now.saturating_sub(taken.elapsed()).as_secs_f64(),
                totals,
                requests,
                errors,
            };
        chosen.map(sample).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn traffic_history_keeps_bounded_number_of_samples() {
        let history = History::default();
        for sent in 0..=6000 {
            let totals = Totals {
                sent,
                ..Totals::default()
            };
            history.add_sample((totals, (0, 0)));
        }
        assert_eq!(history.0.lock().len(), MAX_SAMPLES);
        let sent = |seconds| {
            Vec::from_iter(
                history
                    .recent_samples(seconds)
                    .iter()
                    .map(|sample| sample.totals.sent),
            )
        };
        assert_eq!(sent(4), [5998, 5999, 6000]);
        assert_eq!(sent(usize::MAX), Vec::from_iter((4200..=6000).step_by(12)));
    }
}
