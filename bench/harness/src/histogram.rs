//! A latency histogram with three significant digits.
//!
//! It stores only the buckets that are in use, because a run has hundreds of histograms with a few requests each. It is
//! serialized as plain JSON, `[[microseconds, count], ...]`, which any program can read and which keeps the histogram's
//! full precision.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The leading bits of a time that select its bucket. A bucket is then at most 0.1 % wide.
const SIGNIFICANT_BITS: u32 = 11;
/// Longer times are recorded as this one, which is an hour.
const MAX_MICROS: u64 = 3_600_000_000;

/// The number of requests in each bucket, by the bucket's highest time in microseconds.
#[derive(Debug, Clone, Default)]
pub(crate) struct LatencyHistogram(BTreeMap<u64, u32>);

impl LatencyHistogram {
    pub(crate) fn add(&mut self, time: Duration) {
        self.add_many(u64::try_from(time.as_micros()).unwrap_or(u64::MAX), 1);
    }

    fn add_many(&mut self, micros: u64, count: u32) {
        let micros = micros.clamp(1, MAX_MICROS);
        let ignored_bits = (micros.ilog2() + 1).saturating_sub(SIGNIFICANT_BITS);
        let bucket = micros | ((1 << ignored_bits) - 1);
        let total = self.0.entry(bucket).or_default();
        *total = total.saturating_add(count);
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        for (micros, count) in &other.0 {
            self.add_many(*micros, *count);
        }
    }

    pub(crate) fn count(&self) -> u64 {
        self.0.values().copied().map(u64::from).sum()
    }

    /// Returns the given percentile in milliseconds, or 0 if the histogram is empty.
    pub(crate) fn percentile(&self, percent: f64) -> f64 {
        let mut left = self.count() as f64 * percent.min(100.0) / 100.0;
        for (time, count) in self.recorded_values() {
            left -= f64::from(count);
            if left <= 0.0 {
                return time;
            }
        }
        0.0
    }

    /// Iterates over the recorded values in ascending order, as milliseconds and request count.
    pub(crate) fn recorded_values(&self) -> impl Iterator<Item = (f64, u32)> {
        let buckets = self.0.iter();
        buckets.map(|(micros, count)| (*micros as f64 / 1e3, *count))
    }

    /// Returns the mean in milliseconds, or 0 if the histogram is empty.
    pub(crate) fn mean(&self) -> f64 {
        let values = self.recorded_values();
        let sum: f64 = values.map(|(time, count)| time * f64::from(count)).sum();
        sum / self.count().max(1) as f64
    }
}

impl Serialize for LatencyHistogram {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(&self.0)
    }
}

impl<'de> Deserialize<'de> for LatencyHistogram {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut times = Self::default();
        for (micros, count) in Vec::<(u64, u32)>::deserialize(deserializer)? {
            times.add_many(micros, count);
        }
        Ok(times)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_accurate_after_json_round_trip() {
        let mut times = LatencyHistogram::default();
        for millis in 1..=1000 {
            times.add(Duration::from_millis(millis));
        }
        let text = serde_json::to_string(&times).unwrap();
        let read: LatencyHistogram = serde_json::from_str(&text).unwrap();
        for times in [&times, &read] {
            assert_eq!(times.count(), 1000);
            assert!((times.mean() - 500.5).abs() < 0.5, "{}", times.mean());
            for (percent, expected) in [(50.0, 500.0), (99.0, 990.0), (100.0, 1000.0)] {
                let found = times.percentile(percent);
                assert!((found / expected - 1.0).abs() < 0.001, "{found}");
            }
        }
        assert_eq!(text, serde_json::to_string(&read).unwrap());
    }
}
