//! Estimates when a store is full, from its average growth over the last two weeks. Times are Unix seconds.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

const DAY: u64 = 86_400;

/// The time between two samples, and the shortest period from which growth is estimated.
const SAMPLE_INTERVAL: u64 = DAY / 4;

/// How long samples are kept.
const MAX_SAMPLE_AGE: u64 = 14 * DAY;

/// Pairs of a time and the used bytes, oldest first, for each store and for each node's part of it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct SpaceHistory(BTreeMap<String, Vec<(u64, u64)>>);

impl SpaceHistory {
    /// Drops the samples that are too old, or that are in the future because the clock was wrong.
    pub(super) fn expire(&mut self, now: u64) {
        self.0.retain(|_, samples| {
            samples.retain(|(time, _)| *time <= now && now - time <= MAX_SAMPLE_AGE);
            !samples.is_empty()
        });
    }

    /// Adds a sample if one is due. Returns the growth in bytes per day, if the history is long enough.
    pub(super) fn sample_daily_growth(&mut self, key: String, now: u64, used: u64) -> Option<i64> {
        let samples = self.0.entry(key).or_default();
        if samples
            .last()
            .is_none_or(|(time, _)| now.saturating_sub(*time) >= SAMPLE_INTERVAL)
        {
            samples.push((now, used));
        }
        let (then, before) = *samples.first()?;
        let period = now
            .checked_sub(then)
            .filter(|period| *period >= SAMPLE_INTERVAL)?;
        let growth = i128::from(used) - i128::from(before);
        i64::try_from(growth * i128::from(DAY) / i128::from(period)).ok()
    }

    /// Returns the used bytes of the newest sample.
    pub(super) fn latest_sample(&self, key: &str) -> Option<u64> {
        self.0.get(key)?.last().map(|(_, used)| *used)
    }

    pub(super) fn last_sample_time(&self) -> u64 {
        self.0
            .values()
            .flatten()
            .map(|(time, _)| *time)
            .max()
            .unwrap_or(0)
    }
}

/// Returns when `free` bytes are used up, but at most a century from now. Returns `None` without growth.
pub(super) fn forecast_when_store_is_full(
    now: u64,
    free: u64,
    bytes_per_day: Option<i64>,
) -> Option<u64> {
    if free == 0 {
        return Some(now);
    }
    let growth = u128::try_from(bytes_per_day?).ok()?;
    let seconds = (u128::from(free) * u128::from(DAY)).checked_div(growth)?;
    Some(now + seconds.min(u128::from(36_500 * DAY)) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn store_growth_rate_uses_last_two_weeks() {
        let mut history = SpaceHistory::default();
        for (now, used, growth) in [
            (0, 100, None),
            (60, 900, None),
            (2 * DAY, 300, Some(100)),
            (16 * DAY, 160, Some(-10)),
            (DAY, 160, None),
        ] {
            history.expire(now);
            assert_eq!(
                history.sample_daily_growth("local".to_owned(), now, used),
                growth,
                "{now}"
            );
        }
    }

    #[test]
    fn full_date_forecast_needs_growing_or_full_store() {
        assert_eq!(
            forecast_when_store_is_full(5, 300, Some(100)),
            Some(5 + 3 * DAY)
        );
        assert_eq!(
            forecast_when_store_is_full(5, u64::MAX, Some(1)),
            Some(5 + 36_500 * DAY)
        );
        assert_eq!(forecast_when_store_is_full(5, 0, None), Some(5));
        for growth in [None, Some(0), Some(-1)] {
            assert_eq!(forecast_when_store_is_full(5, 300, growth), None);
        }
    }
}
