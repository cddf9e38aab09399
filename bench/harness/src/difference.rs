//! Estimates how much the latencies of two runs differ, with 95% confidence intervals.
//!
//! The intervals come from a block bootstrap. Each run is rebuilt many times from randomly drawn time slices, and the
//! rebuilt runs are compared. Slices are drawn in consecutive blocks, because whatever slows one slice often slows the
//! next as well.

use std::{collections::BTreeMap, ops::RangeInclusive};

use glimpse_base::random::Random;

use super::outcome::Latency;

/// Number of bootstrap rounds.
const ROUNDS: usize = 1000;
/// Number of consecutive slices in one bootstrap block.
const BLOCK_SLICES: usize = 3;
/// Minimum number of slices needed to estimate the variability of a run.
const MIN_SLICES: usize = 8;
/// Minimum number of requests beyond a percentile for that percentile to get a confidence interval.
const MIN_TAIL_REQUESTS: f64 = 5.0;
/// Differences up to this percentage are too small to notice and are treated as no difference.
const MIN_CHANGE_PERCENT: f64 = 1.0;
/// From half to double. A change outside this range is never called no difference, however uncertain it is.
const SIMILAR_PERCENT: RangeInclusive<f64> = -50.0..=100.0;
/// The percentiles that are compared for each histogram.
const PERCENTILES: [f64; 3] = [50.0, 90.0, 99.0];

/// One statistic, compared between two runs.
#[derive(Debug)]
pub(crate) struct ComparisonRow {
    /// The name of the statistic, such as `download.first-byte.p99`.
    pub(crate) statistic: String,
    pub(crate) before: f64,
    pub(crate) after: f64,
    /// The increase in percent. `interval` is its 95% confidence interval, or `None` if there are too few measurements.
    pub(crate) change: f64,
    pub(crate) interval: Option<(f64, f64)>,
    /// False if so many requests failed that the latencies of the others say nothing about the service.
    pub(crate) is_comparable: bool,
}

impl ComparisonRow {
    /// Returns a short label that says whether the later run is slower or faster.
    pub(crate) fn verdict(&self) -> &'static str {
        match self.interval {
            _ if !self.is_comparable => "not comparable",
            None => "too short to tell",
            Some((low, _)) if low > MIN_CHANGE_PERCENT => "slower",
            Some((_, high)) if high < -MIN_CHANGE_PERCENT => "faster",
            // A single stall can multiply a percentile, and still be missing from many of the rebuilt runs.
            Some(_) if !SIMILAR_PERCENT.contains(&self.change) => "too unsteady to tell",
            Some(_) => "no difference seen",
        }
    }
}

/// Latencies, keyed by operation and phase.
type Latencies = BTreeMap<String, Latency>;

/// Compares every statistic that both runs have.
pub(crate) fn compare(
    before: &Latencies,
    after: &Latencies,
    is_comparable: bool,
) -> Vec<ComparisonRow> {
    let mut rows = Vec::new();
    for (name, earlier) in before {
        let Some(later) = after.get(name) else {
            continue;
        };
        let one = Slices::from_latency(earlier);
        let other = Slices::from_latency(later);
        let enough = one.count.min(other.count) >= MIN_SLICES;
        let mut numbers = Random::new(1);
        let mut changes = [const { Vec::new() }; PERCENTILES.len()];
        for _ in 0..if enough { ROUNDS } else { 0 } {
            let one = one.resample(&mut numbers);
            let other = other.resample(&mut numbers);
            for ((changes, before), after) in changes.iter_mut().zip(one).zip(other) {
                changes.push(percent_change(before, after));
            }
        }
        for (percent, mut changes) in PERCENTILES.into_iter().zip(changes) {
            changes.sort_by(f64::total_cmp);
            let at = |part: usize| changes.get(changes.len() * part / 1000).copied();
            let past = earlier.count.min(later.count) as f64 * (1.0 - percent / 100.0);
            let interval = if past >= MIN_TAIL_REQUESTS {
                at(25).zip(at(975))
            } else {
                None
            };
            let before = earlier.histogram.percentile(percent);
            let after = later.histogram.percentile(percent);
            rows.push(ComparisonRow {
                statistic: statistic_name(name, percent),
                before,
                after,
                change: percent_change(before, after),
                interval,
                is_comparable,
            });
        }
    }
    rows
}

/// Returns the names of the statistics that only one run has. In the other run, all requests of that kind may have
/// failed.
pub(crate) fn unmatched_statistics(before: &Latencies, after: &Latencies) -> Vec<String> {
    let both = before.keys().chain(after.keys());
    let alone = both.filter(|name| before.contains_key(*name) != after.contains_key(*name));
    alone
        .flat_map(|name| PERCENTILES.map(|percent| statistic_name(name, percent)))
        .collect()
}

fn statistic_name(name: &str, percent: f64) -> String {
    format!("{name}.p{percent}")
}

/// Returns the change from `before` to `after` in percent.
fn percent_change(before: f64, after: f64) -> f64 {
    (after / before.max(1e-3) - 1.0) * 100.0
}

/// One operation's latencies, grouped by the time slice of the run in which they fell, for repeated resampling.
struct Slices {
    /// Number of non-empty slices.
    count: usize,
    /// Tuples of latency in milliseconds, slice index and request count, sorted by latency.
    values: Vec<(f64, usize, f64)>,
}

impl Slices {
    fn from_latency(latency: &Latency) -> Self {
        let slices = latency.slices.iter().filter(|slice| slice.count() > 0);
        let mut count = 0;
        let mut values = Vec::new();
        for slice in slices {
            let recorded = slice.recorded_values();
            values.extend(recorded.map(|(time, many)| (time, count, f64::from(many))));
            count += 1;
        }
        values.sort_by(|one, other| one.0.total_cmp(&other.0));
        Self { count, values }
    }

    /// Resamples the run from randomly drawn blocks of slices and returns its percentiles.
    fn resample(&self, numbers: &mut Random) -> [f64; PERCENTILES.len()] {
        let mut times = vec![0.0; self.count];
        for _ in 0..self.count.div_ceil(BLOCK_SLICES) {
            let first = numbers.below(self.count as u64) as usize;
            (first..first + BLOCK_SLICES).for_each(|slice| times[slice % self.count] += 1.0);
        }
        let all: f64 = self
            .values
            .iter()
            .map(|(_, slice, many)| many * times[*slice])
            .sum();
        let mut found = [0.0; PERCENTILES.len()];
        let mut sum = 0.0;
        let mut left = PERCENTILES.iter().zip(&mut found).peekable();
        for (time, slice, many) in &self.values {
            sum += many * times[*slice];
            while let Some((_, found)) = left.next_if(|(percent, _)| sum >= all * *percent / 100.0)
            {
                *found = *time;
            }
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::histogram::LatencyHistogram;

    /// Builds `slices` slices of 100 requests that take about one to two times `micros`. Each slice differs slightly.
    fn synthetic_latency(micros: u64, seed: u64, slices: usize) -> Latency {
        let mut numbers = Random::new(seed);
        let slices = (0..slices).map(|_| {
            let mut times = LatencyHistogram::default();
            let base = micros + numbers.below(micros / 10);
            for _ in 0..100 {
                let time = base + numbers.below(micros);
                times.add(Duration::from_micros(time));
            }
            times
        });
        Latency::new(slices.collect())
    }

    fn verdicts(before: Latency, after: Latency) -> Vec<&'static str> {
        let all = |latency| [("range.completion".to_owned(), latency)].into();
        let rows = compare(&all(before), &all(after), true);
        rows.iter().map(ComparisonRow::verdict).collect()
    }

    #[test]
    fn only_significant_differences_are_reported() {
        let of = |micros, seed| synthetic_latency(micros, seed, 40);
        assert_eq!(
            verdicts(of(10_000, 1), of(10_000, 2)),
            ["no difference seen"; 3]
        );
        assert_eq!(verdicts(of(10_000, 1), of(12_000, 2)), ["slower"; 3]);
        assert_eq!(verdicts(of(12_000, 1), of(10_000, 2)), ["faster"; 3]);
        assert_eq!(
            verdicts(of(10_000, 1), synthetic_latency(20_000, 2, 3)),
            ["too short to tell"; 3]
        );
    }
}
