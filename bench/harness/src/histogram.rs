//! A latency histogram, backed by HdrHistogram with three significant digits.
//!
//! It is serialized as plain JSON, `[[microseconds, count], ...]`, which any program can read and which keeps the
//! histogram's full precision.

use std::time::Duration;

use anyhow::Result;
use hdrhistogram::Histogram;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};

/// A histogram of durations, stored in microseconds.
#[derive(Debug, Clone)]
pub(crate) struct LatencyHistogram(Histogram<u32>);

impl LatencyHistogram {
    /// Creates an empty histogram that grows as values are added.
    pub(crate) fn new() -> Result<Self> {
        Ok(Self(Histogram::new(3)?))
    }

    pub(crate) fn add(&mut self, time: Duration) {
        self.add_many(u64::try_from(time.as_micros()).unwrap_or(u64::MAX), 1);
    }

    fn add_many(&mut self, micros: u64, count: u32) {
        // Clamp to at most an hour. The histogram resizes itself, so recording a clamped value cannot fail.
        let _ = self.0.record_n(micros.clamp(1, 3_600_000_000), count);
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        // The histogram resizes itself, so this cannot fail.
        let _ = self.0.add(&other.0);
    }

    pub(crate) fn count(&self) -> u64 {
        self.0.len()
    }

    /// Returns the given percentile in milliseconds.
    pub(crate) fn percentile(&self, percent: f64) -> f64 {
        self.0.value_at_percentile(percent) as f64 / 1e3
    }

    /// Iterates over the recorded values in ascending order, as milliseconds and request count.
    pub(crate) fn recorded_values(&self) -> impl Iterator<Item = (f64, u32)> {
        let values = self.0.iter_recorded();
        values.map(|value| {
            (
                value.value_iterated_to() as f64 / 1e3,
                value.count_at_value(),
            )
        })
    }

    /// Returns the mean in milliseconds.
    pub(crate) fn mean(&self) -> f64 {
        self.0.mean() / 1e3
    }
}

impl Serialize for LatencyHistogram {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let values = self.0.iter_recorded();
        serializer.collect_seq(values.map(|v| (v.value_iterated_to(), v.count_at_value())))
    }
}

impl<'de> Deserialize<'de> for LatencyHistogram {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut times = Self::new().map_err(D::Error::custom)?;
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
        let mut times = LatencyHistogram::new().unwrap();
        for millis in 1..=1000 {
            times.add(Duration::from_millis(millis));
        }
        let text = serde_json::to_string(&times).unwrap();
        let read: LatencyHistogram = serde_json::from_str(&text).unwrap();
        for times in [&times, &read] {
            assert_eq!(times.count(), 1000);
            for (percent, expected) in [(50.0, 500.0), (99.0, 990.0), (100.0, 1000.0)] {
                let found = times.percentile(percent);
                assert!((found / expected - 1.0).abs() < 0.001, "{found}");
            }
        }
        assert_eq!(text, serde_json::to_string(&read).unwrap());
    }
}
