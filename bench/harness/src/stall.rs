//! Measures stalls of the service: periods in which requests wait, but none succeeds and no data moves.
//!
//! Unlike the longest silence, a stall does not grow if requests are rare or long.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use tokio::time::{sleep, sleep_until};

use super::{drive::Load, outcome::Sample};

/// The shortest stall that is reported, in milliseconds.
pub(crate) const MIN_STALL_MS: f64 = 2000.0;

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The most that one poll adds to a stall. If it comes later, then this machine stood still, and not the service.
const MAX_POLL_GAP: Duration = Duration::from_millis(250);

/// Records the stalls of a run, until the future is dropped.
pub(crate) async fn watch(load: Arc<Load>) {
    sleep_until(load.recorder.begin.into()).await;
    let mut stall = Duration::ZERO;
    let mut before = read_progress(&load);
    loop {
        let polled = Instant::now();
        sleep(POLL_INTERVAL).await;
        let now = read_progress(&load);
        if is_stalled(&before, &now) {
            stall += polled.elapsed().min(MAX_POLL_GAP);
            load.recorder.record_stall(stall);
        } else {
            stall = Duration::ZERO;
        }
        before = now;
    }
}

/// Returns a sample with only the counters that show progress.
fn read_progress(load: &Load) -> Sample {
    let (succeeded, _) = load.recorder.counts();
    Sample {
        succeeded,
        received_bytes: load.target.traffic.received.load(Relaxed),
        sent_bytes: load.target.traffic.sent.load(Relaxed),
        in_flight: load.in_flight.load(Relaxed),
        ..Sample::default()
    }
}

fn is_stalled(one: &Sample, next: &Sample) -> bool {
    let progress = |sample: &Sample| (sample.succeeded, sample.received_bytes, sample.sent_bytes);
    one.in_flight > 0 && next.in_flight > 0 && progress(one) == progress(next)
}

/// Returns the longest stall that the samples of a run show, in milliseconds. It can be up to two time slices short.
pub(crate) fn longest_in_samples(samples: &[Sample]) -> f64 {
    let periods = samples.chunk_by(is_stalled);
    let seconds =
        periods.filter_map(|period| Some(period.last()?.seconds - period.first()?.seconds));
    seconds.fold(0.0, f64::max) * 1e3
}
