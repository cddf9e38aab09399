//! A histogram of durations. The library's own takes a mutex for each value, and every request records one.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use prometheus_client::{
    encoding::{EncodeMetric, MetricEncoder, NoLabelSet},
    metrics::{MetricType, TypedMetric},
};

/// The upper bounds of the buckets in seconds, ranging from a metadata read to a large transfer.
#[rustfmt::skip]
const BOUNDS: [f64; 15] = [
    0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 5.0, 30.0, 120.0, 600.0, f64::INFINITY,
];

/// Counts durations by their length. Clones share the counts.
#[derive(Debug, Clone, Default)]
pub struct Histogram(Arc<Counts>);

#[derive(Debug, Default)]
struct Counts {
    total_micros: AtomicU64,
    buckets: [AtomicU64; BOUNDS.len()],
}

impl Histogram {
    /// Records one duration.
    pub fn observe(&self, duration: Duration) {
        let seconds = duration.as_secs_f64();
        if let Some(index) = BOUNDS.iter().position(|bound| seconds <= *bound) {
            self.0.buckets[index].fetch_add(1, Ordering::Relaxed);
        }
        let micros = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        self.0.total_micros.fetch_add(micros, Ordering::Relaxed);
    }
}

impl TypedMetric for Histogram {
    const TYPE: MetricType = MetricType::Histogram;
}

impl EncodeMetric for Histogram {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let counts = self.0.buckets.iter();
        let counts = counts.map(|count| count.load(Ordering::Relaxed));
        let buckets = Vec::from_iter(BOUNDS.into_iter().zip(counts));
        let count = buckets.iter().map(|(_, count)| count).sum();
        let total = Duration::from_micros(self.0.total_micros.load(Ordering::Relaxed));
        encoder.encode_histogram::<NoLabelSet>(total.as_secs_f64(), count, &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        Self::TYPE
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::{encoding::text, metrics::histogram, registry::Registry};

    use super::*;

    #[test]
    fn histogram_is_encoded_like_that_of_the_library() {
        let ours = Histogram::default();
        let theirs = histogram::Histogram::new(BOUNDS.into_iter().take(BOUNDS.len() - 1));
        for millis in [0, 250, 250, 500, 1000, 700_000] {
            let duration = Duration::from_millis(millis);
            ours.observe(duration);
            theirs.observe(duration.as_secs_f64());
        }

        let mut registries = [Registry::default(), Registry::default()];
        registries[0].register("time", "Time", ours);
        registries[1].register("time", "Time", theirs);
        let [ours, theirs] = registries.map(|registry| {
            let mut encoded = String::new();
            text::encode(&mut encoded, &registry).unwrap();
            encoded
        });
        assert_eq!(ours, theirs);
    }
}
