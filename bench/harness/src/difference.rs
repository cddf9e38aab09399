//! Estimates how much the latencies of two runs differ, and whether chance can explain it.
//!
//! The variation within the runs comes from a block bootstrap. Each run is rebuilt many times from randomly drawn time
//! slices, and the rebuilt runs are compared. Slices are drawn in consecutive blocks, because whatever slows one slice
//! often slows the next as well. The variation from one run to the next cannot be measured with two runs, so a fixed
//! allowance is added for it.

use std::collections::BTreeMap;

use glimpse_base::random::Random;

use super::outcome::Latency;

/// Number of bootstrap rounds.
const ROUNDS: usize = 400;
/// Number of consecutive slices in one bootstrap block.
const BLOCK_SLICES: usize = 3;
/// Minimum number of slices needed to estimate the variability of a run.
const MIN_SLICES: usize = 8;
/// Minimum number of requests beyond a percentile for that percentile to get a confidence interval.
const MIN_TAIL_REQUESTS: f64 = 5.0;

/// The assumed standard deviation of the relative difference between two runs of the same service.
const RUN_TO_RUN_DEVIATION: f64 = 0.05;
/// A change of this many standard deviations is certain. Chance exceeds it once in 1,000 times, and a comparison has at
/// most 28 statistics, so fewer than 3 % of the comparisons of equal services get a winner.
const CERTAIN_DEVIATIONS: f64 = 3.3;
/// A change of this many standard deviations is possible, and is not called no difference.
const POSSIBLE_DEVIATIONS: f64 = 2.0;
/// So is a change by this factor, however uncertain it is. A single stall can multiply a statistic, and still be missing
/// from many of the rebuilt runs.
const POSSIBLE_FACTOR: f64 = 1.5;
/// The same factor for a statistic with too few requests for an interval, which varies more.
const POSSIBLE_FACTOR_IF_SHORT: f64 = 2.0;

/// A figure that is compared for each histogram.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Statistic {
    P50,
    P90,
    P99,
    /// The mean of the slowest tenth. It shows slow requests that are too rare for p90, in a run too short for p99.
    Tail,
}

impl Statistic {
    const ALL: [Self; 4] = [Self::P50, Self::P90, Self::P99, Self::Tail];

    /// Returns the name of this statistic of a latency, such as `download.first-byte.p99`.
    fn name(self, latency: &str) -> String {
        let suffix = match self {
            Self::P50 => "p50",
            Self::P90 => "p90",
            Self::P99 => "p99",
            Self::Tail => "tail",
        };
        format!("{latency}.{suffix}")
    }

    /// Returns the share of the requests that lie beyond the percentile.
    fn slower_share(self) -> f64 {
        match self {
            Self::P50 => 0.5,
            Self::P90 | Self::Tail => 0.1,
            Self::P99 => 0.01,
        }
    }
}

/// How the later run compares with the earlier one. The first that any statistic shows decides the whole comparison.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Finding {
    NotComparable,
    Slower,
    MaybeSlower,
    Faster,
    MaybeFaster,
    NoDifference,
    TooShort,
}

impl Finding {
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::NotComparable => "not comparable",
            Self::Slower => "slower",
            Self::MaybeSlower => "may be slower",
            Self::Faster => "faster",
            Self::MaybeFaster => "may be faster",
            Self::NoDifference => "no difference seen",
            Self::TooShort => "too short to tell",
        }
    }

    /// Judges a change by this ratio. `deviation` is the standard deviation of its logarithm within the runs, if known.
    fn of(ratio: f64, deviation: Option<f64>) -> Self {
        let (certain, possible) = if ratio > 1.0 {
            (Self::Slower, Self::MaybeSlower)
        } else {
            (Self::Faster, Self::MaybeFaster)
        };
        let size = ratio.ln().abs();
        match deviation.map(|within| size / within.hypot(RUN_TO_RUN_DEVIATION)) {
            Some(deviations) if deviations >= CERTAIN_DEVIATIONS => certain,
            Some(deviations) if deviations >= POSSIBLE_DEVIATIONS => possible,
            Some(_) if size >= POSSIBLE_FACTOR.ln() => possible,
            Some(_) => Self::NoDifference,
            None if size >= POSSIBLE_FACTOR_IF_SHORT.ln() => possible,
            None => Self::TooShort,
        }
    }
}

/// One statistic, compared between two runs.
#[derive(Debug)]
pub(crate) struct ComparisonRow {
    /// The operation and the phase, such as `download.first-byte`.
    pub(crate) latency: String,
    pub(crate) statistic: Statistic,
    pub(crate) before: f64,
    pub(crate) after: f64,
    /// The 95% confidence interval of the change in percent, or `None` if there are too few measurements.
    pub(crate) interval: Option<(f64, f64)>,
    pub(crate) finding: Finding,
}

impl ComparisonRow {
    pub(crate) fn name(&self) -> String {
        self.statistic.name(&self.latency)
    }

    /// Returns the increase in percent.
    pub(crate) fn change(&self) -> f64 {
        (ratio(self.before, self.after) - 1.0) * 100.0
    }

    /// Returns the longer time divided by the shorter one.
    pub(crate) fn factor(&self) -> f64 {
        ratio(self.before.min(self.after), self.before.max(self.after))
    }
}

/// Latencies, keyed by operation and phase.
type Latencies = BTreeMap<String, Latency>;

/// Compares every statistic that both runs have.
pub(crate) fn compare(before: &Latencies, after: &Latencies) -> Vec<ComparisonRow> {
    let mut rows = Vec::new();
    for (name, earlier) in before {
        let Some(later) = after.get(name) else {
            continue;
        };
        let (one, other) = (Slices::from_latency(earlier), Slices::from_latency(later));
        let has_enough_slices = one.counts.len().min(other.counts.len()) >= MIN_SLICES;
        let requests = earlier.count.min(later.count) as f64;

        for statistic in Statistic::ALL {
            let (before, after) = (one.measure(statistic), other.measure(statistic));
            let has_enough_requests = requests * statistic.slower_share() >= MIN_TAIL_REQUESTS;
            let spread = (has_enough_slices && has_enough_requests)
                .then(|| bootstrap(&one, &other, statistic));
            rows.push(ComparisonRow {
                latency: name.clone(),
                statistic,
                before,
                after,
                interval: spread.map(|spread| spread.interval),
                finding: Finding::of(ratio(before, after), spread.map(|spread| spread.deviation)),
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
        .flat_map(|name| Statistic::ALL.map(|statistic| statistic.name(name)))
        .collect()
}

fn ratio(before: f64, after: f64) -> f64 {
    after.max(1e-3) / before.max(1e-3)
}

/// How much the change of a statistic varies between rebuilt runs.
#[derive(Clone, Copy)]
struct Spread {
    /// The range of the middle 95% of the changes, in percent.
    interval: (f64, f64),
    /// The standard deviation of the logarithm of the ratio.
    deviation: f64,
}

fn bootstrap(before: &Slices, after: &Slices, statistic: Statistic) -> Spread {
    let mut numbers = Random::new(1);
    let mut logarithms = [0.0; ROUNDS];
    for logarithm in &mut logarithms {
        let earlier = before.resample(statistic, &mut numbers);
        *logarithm = ratio(earlier, after.resample(statistic, &mut numbers)).ln();
    }
    logarithms.sort_by(f64::total_cmp);

    let mean = logarithms.iter().sum::<f64>() / ROUNDS as f64;
    let squares: f64 = logarithms.iter().map(|one| (one - mean).powi(2)).sum();
    let percent_at = |index: usize| logarithms[index].exp_m1() * 100.0;
    Spread {
        interval: (
            percent_at(ROUNDS / 40),
            percent_at(ROUNDS - 1 - ROUNDS / 40),
        ),
        deviation: (squares / ROUNDS as f64).sqrt(),
    }
}

/// One operation's latencies, grouped by the time slice of the run in which they fell, for repeated resampling.
struct Slices {
    /// The number of requests in each non-empty slice.
    counts: Vec<f64>,
    /// Tuples of latency in milliseconds, slice index and request count, beginning with the slowest.
    values: Vec<(f64, usize, f64)>,
}

impl Slices {
    fn from_latency(latency: &Latency) -> Self {
        let mut counts = Vec::new();
        let mut values = Vec::new();
        for slice in latency.slices.iter().filter(|slice| slice.count() > 0) {
            let recorded = slice.recorded_values();
            values.extend(recorded.map(|(time, many)| (time, counts.len(), f64::from(many))));
            counts.push(slice.count() as f64);
        }
        values.sort_by(|one, other| other.0.total_cmp(&one.0));
        Self { counts, values }
    }

    /// Returns a statistic of the run as it was.
    fn measure(&self, statistic: Statistic) -> f64 {
        let copies = vec![1.0; self.counts.len()];
        self.compute(statistic, &copies, self.counts.iter().sum())
    }

    /// Rebuilds the run from randomly drawn blocks of slices, and returns a statistic of the result.
    fn resample(&self, statistic: Statistic, numbers: &mut Random) -> f64 {
        let slices = self.counts.len();
        let mut copies = vec![0.0; slices];
        let mut requests = 0.0;
        for _ in 0..slices.div_ceil(BLOCK_SLICES) {
            let first = numbers.below(slices as u64) as usize;
            for slice in first..first + BLOCK_SLICES {
                copies[slice % slices] += 1.0;
                requests += self.counts[slice % slices];
            }
        }
        self.compute(statistic, &copies, requests)
    }

    /// Returns a statistic of a run that has this many `copies` of each slice, and this many `requests` in all.
    fn compute(&self, statistic: Statistic, copies: &[f64], requests: f64) -> f64 {
        let beyond = requests * statistic.slower_share();
        let (mut seen, mut total_time) = (0.0, 0.0);
        for (time, slice, many) in &self.values {
            let many = many * copies[*slice];
            if seen + many > beyond {
                return if statistic == Statistic::Tail {
                    (total_time + time * (beyond - seen)) / beyond
                } else {
                    *time
                };
            }
            seen += many;
            total_time += time * many;
        }
        0.0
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

    fn rows(before: Latency, after: Latency) -> Vec<ComparisonRow> {
        let all = |latency| [("range.completion".to_owned(), latency)].into();
        compare(&all(before), &all(after))
    }

    fn labels(before: Latency, after: Latency) -> Vec<&'static str> {
        let rows = rows(before, after);
        rows.iter().map(|row| row.finding.label()).collect()
    }

    #[test]
    fn only_significant_differences_are_reported() {
        let of = |micros, seed| synthetic_latency(micros, seed, 40);
        for (before, after, label) in [
            (10_000, 10_000, "no difference seen"),
            (10_000, 11_400, "may be slower"),
            (10_000, 12_000, "slower"),
            (12_000, 10_000, "faster"),
        ] {
            assert_eq!(labels(of(before, 1), of(after, 2)), [label; 4]);
        }
    }

    #[test]
    fn large_change_in_a_short_run_is_not_ignored() {
        for (micros, label) in [(15_000, "too short to tell"), (30_000, "may be slower")] {
            let short = synthetic_latency(micros, 2, 3);
            assert_eq!(labels(synthetic_latency(10_000, 1, 40), short), [label; 4]);
        }
    }

    #[test]
    fn statistics_match_those_of_the_histogram() {
        let mut times = LatencyHistogram::default();
        for micros in 1..=200 {
            times.add(Duration::from_micros(micros * 10));
        }
        let latency = Latency::new(vec![times]);
        let expected = [latency.p50, latency.p90, latency.p99, 1.905];
        for (row, expected) in rows(latency.clone(), latency).iter().zip(expected) {
            assert!((row.before - expected).abs() < 1e-9, "{row:?}");
        }
    }
}
