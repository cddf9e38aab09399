//! Detects runs in which the load generator was the bottleneck, so that the results describe the client machine instead
//! of the service.

use std::collections::BTreeMap;

use super::{
    histogram::LatencyHistogram,
    outcome::{Generator, Latency, Sample},
    stall::MIN_STALL_MS,
};

/// A run is invalid if the p99 start delay exceeds this fraction of the lowest p99 latency that was measured.
const MAX_LAG_FRACTION: f64 = 0.1;
/// Start delays up to this many milliseconds are normal for any scheduler and never invalidate a run.
const TOLERATED_LAG_MS: f64 = 2.0;
/// If the harness uses more than this fraction of all cores, responses are assumed to be waiting for it.
const MAX_CPU_FRACTION: f64 = 0.9;

/// Decides whether the load generator was the bottleneck. It looks at how late requests started, and at the harness's
/// CPU use during the first `seconds` seconds, which is the period in which requests were scheduled. `stall_ms` is
/// the longest stall of the service.
pub(crate) fn detect_bottleneck(
    lag: &LatencyHistogram,
    latencies: &BTreeMap<String, Latency>,
    samples: &[Sample],
    seconds: f64,
    stall_ms: f64,
) -> Generator {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let last = samples.last().copied().unwrap_or_default();
    let mut generator = Generator {
        lag_p50: lag.percentile(50.0),
        lag_p99: lag.percentile(99.0),
        lag_max: lag.percentile(100.0),
        cpu_seconds: last.generator_cpu_seconds,
        cores,
        bottleneck: None,
    };
    let quickest = latencies
        .values()
        .map(|latency| latency.p99)
        .reduce(f64::min);

    // After a stall, all waiting requests are answered at once, which delays the next few. That is the service's doing,
    // so only a delay of most requests counts then.
    let (share, late) = if stall_ms >= MIN_STALL_MS {
        (50, generator.lag_p50)
    } else {
        (1, generator.lag_p99)
    };
    let end = Sample::nearest(samples, seconds);
    let busy = end.generator_cpu_seconds / (end.seconds.max(1e-3) * cores as f64);
    if late > TOLERATED_LAG_MS
        && quickest.is_some_and(|quickest| late > quickest * MAX_LAG_FRACTION)
    {
        generator.bottleneck = Some(format!(
            "{share} % of the requests started at least {late:.1} ms late"
        ));
    } else if busy > MAX_CPU_FRACTION {
        let busy = busy * 100.0;
        generator.bottleneck = Some(format!(
            "it used {busy:.0} % of this machine's {cores} cores"
        ));
    }
    generator
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn bottleneck_for(lag: u64, latency: u64, cpu_seconds: f64) -> Option<String> {
        let times = |millis| {
            let mut times = LatencyHistogram::default();
            times.add(Duration::from_millis(millis));
            times
        };
        let latency = Latency::new(vec![times(latency)]);
        let sample = |seconds| Sample {
            seconds,
            generator_cpu_seconds: cpu_seconds,
            ..Sample::default()
        };
        // The second sample simulates a last request that hung until it timed out.
        let samples = [sample(9.9), sample(1e6)];
        let latencies = [("range.first-byte".to_owned(), latency)].into();
        detect_bottleneck(&times(lag), &latencies, &samples, 10.0, 0.0).bottleneck
    }

    #[test]
    fn lagging_or_busy_load_generator_is_flagged() {
        assert_eq!(bottleneck_for(1, 2, 0.1), None);
        assert_eq!(bottleneck_for(15, 200, 0.1), None);
        assert!(bottleneck_for(25, 200, 0.1).unwrap().contains("25.0 ms"));
        assert!(bottleneck_for(1, 2, 1e4).unwrap().contains("cores"));
    }

    #[test]
    fn short_delay_after_a_stall_is_not_blamed_on_the_load_generator() {
        let bottleneck = |late_requests, stall_ms| {
            let mut lag = LatencyHistogram::default();
            for request in 0..100 {
                let micros = if request < late_requests { 40_000 } else { 200 };
                lag.add(Duration::from_micros(micros));
            }
            let latencies = [(
                "show.completion".to_owned(),
                Latency::new(vec![lag.clone()]),
            )]
            .into();
            detect_bottleneck(&lag, &latencies, &[], 10.0, stall_ms).bottleneck
        };
        assert!(bottleneck(5, 0.0).unwrap().starts_with("1 %"));
        assert_eq!(bottleneck(5, 5000.0), None);
        assert!(bottleneck(60, 5000.0).unwrap().starts_with("50 %"));
    }
}
