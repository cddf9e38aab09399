//! Tracks the items that a worker failed to process and when to retry each, so that a bad item does not block the
//! others and is retried less and less often.
//!
//! The table is kept in memory only. After a restart, the worker must find the items again, usually in the registry.

use std::{
    collections::BTreeMap,
    fmt::Display,
    hash::{DefaultHasher, Hash, Hasher as _},
    time::Duration,
};

use glimpse_config::WorkersConfig;
use tokio::time::Instant;

use crate::{Finding, Report};

/// A table of failed items, with a backoff for each.
pub struct RetryTable<K> {
    failing: BTreeMap<K, RetryEntry>,
    config: WorkersConfig,
}

struct RetryEntry {
    consecutive_failures: u32,
    due: Instant,
    cause: String,
}

impl<K: Ord + Hash> RetryTable<K> {
    /// Creates an empty table.
    pub fn new(config: &WorkersConfig) -> Self {
        Self {
            failing: BTreeMap::new(),
            config: config.clone(),
        }
    }

    /// Returns true if the item may be tried now. An item that has not failed is always due.
    pub fn is_due(&self, item: &K) -> bool {
        let failing = self.failing.get(item);
        failing.is_none_or(|failing| failing.due <= Instant::now())
    }

    /// Records a failure and schedules a retry. Returns false if the table already holds `workers.max_failing` other
    /// items. The item then gets no backoff, so the caller should move on to the items after it.
    pub fn failed(&mut self, item: K, cause: impl Display) -> bool {
        let before = match self.failing.get(&item) {
            Some(failing) => failing.consecutive_failures,
            None if self.failing.len() >= self.config.max_failing => return false,
            None => 0,
        };
        let (config, in_a_row) = (&self.config, before.saturating_add(1));
        let pause = match in_a_row < config.quarantine_after {
            true => backoff(before, config.first_backoff, config.max_backoff),
            false => config.quarantine,
        };
        let failing = RetryEntry {
            consecutive_failures: in_a_row,
            due: Instant::now() + jittered(pause, &(&item, in_a_row)),
            cause: cause.to_string(),
        };
        self.failing.insert(item, failing);
        true
    }

    /// Removes an item that has succeeded or is no longer needed.
    pub fn forget(&mut self, item: &K) {
        self.failing.remove(item);
    }

    /// Keeps only the items for which `is_wanted` returns true.
    pub fn retain(&mut self, mut is_wanted: impl FnMut(&K) -> bool) {
        self.failing.retain(|item, _| is_wanted(item));
    }

    /// Makes all failed items due for a retry now, even quarantined ones. Used by
    /// [`Worker::hurry`](crate::Worker::hurry).
    pub fn hurry(&mut self) {
        let now = Instant::now();
        for failing in self.failing.values_mut() {
            failing.due = now;
        }
    }

    /// Returns the failed items that may be retried now.
    pub fn due(&self) -> impl Iterator<Item = &K> {
        self.failing.keys().filter(|item| self.is_due(item))
    }

    /// Returns the time of the earliest retry.
    pub fn next_due(&self) -> Option<Instant> {
        self.failing.values().map(|failing| failing.due).min()
    }

    /// Returns the items that have failed too many times in a row.
    pub fn quarantined(&self) -> impl Iterator<Item = &K> {
        let is_in = |(_, failing): &(_, &RetryEntry)| {
            failing.consecutive_failures >= self.config.quarantine_after
        };
        self.failing.iter().filter(is_in).map(|(item, _)| item)
    }

    /// Adds the quarantined items, which have failed too often in a row, to `report`. `subject` names an item in text.
    pub fn tell(&self, report: &mut Report, subject: impl Fn(&K) -> String) {
        report.quarantined += self.quarantined().count() as u64;
        let finding = |item: &K| {
            let failing = &self.failing[item];
            Finding::new(
                subject(item),
                format!(
                    "failed {} times: {}",
                    failing.consecutive_failures, failing.cause
                ),
                "the worker retries it periodically; to retry now, use `glimpse worker run`",
            )
        };
        let told = self.quarantined().take(Report::MOST_FINDINGS).map(finding);
        report.findings.extend(told);
    }
}

/// Returns the exponential backoff for a failure that follows `failures` consecutive earlier ones.
pub(crate) fn backoff(failures: u32, first: Duration, most: Duration) -> Duration {
    let factor = 1u32.checked_shl(failures).unwrap_or(u32::MAX);
    first.saturating_mul(factor).min(most)
}

/// Shortens `pause` by up to a quarter, so that items that failed together are not retried together. The jitter comes
/// from a hash, not a random number, so that simulation runs are repeatable.
pub(crate) fn jittered(pause: Duration, of: &impl Hash) -> Duration {
    let mut hasher = DefaultHasher::new();
    of.hash(&mut hasher);
    pause - pause / 1024 * u32::from(hasher.finish() as u8)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn the_backoff_doubles_up_to_its_bound() {
        let table = [(0, 1), (1, 2), (5, 32), (6, 60), (31, 60), (200, 60)];
        for (failures, seconds) in table {
            let pause = backoff(failures, Duration::from_secs(1), Duration::from_secs(60));
            assert_eq!(pause, Duration::from_secs(seconds), "{failures} failures");
        }
    }

    fn retries(max_failing: usize) -> RetryTable<u32> {
        RetryTable::new(&WorkersConfig {
            quarantine_after: 4,
            max_failing,
            ..WorkersConfig::default()
        })
    }

    fn quarantined(retries: &RetryTable<u32>) -> (u64, usize) {
        let mut report = Report::default();
        retries.tell(&mut report, u32::to_string);
        (report.quarantined, report.findings.len())
    }

    #[tokio::test(start_paused = true)]
    async fn an_item_waits_ever_longer_then_in_quarantine_and_holds_up_no_other() {
        let mut retries = retries(10);
        for (seconds, count) in [(1, 0), (2, 0), (4, 0), (3600, 1), (3600, 1)] {
            assert!(retries.failed(7, "as told"));
            assert_eq!(quarantined(&retries), (count, count as usize));
            let pause = Duration::from_secs(seconds);
            tokio::time::advance(pause * 3 / 4).await;
            assert!(!retries.is_due(&7) && retries.is_due(&8), "{seconds}");
            tokio::time::advance(pause / 4).await;
            assert_eq!(Vec::from_iter(retries.due()), [&7], "{seconds}");
        }
        retries.failed(7, "as told");
        retries.hurry();
        assert!(retries.is_due(&7));
        retries.forget(&7);
        assert_eq!((quarantined(&retries), retries.next_due()), ((0, 0), None));
    }

    #[tokio::test(start_paused = true)]
    async fn no_more_are_remembered_than_the_bound_and_they_come_back_apart() {
        let mut retries = retries(50);
        for item in 0..60 {
            assert_eq!(retries.failed(item, "as told"), item < 50);
        }
        assert!(retries.failed(0, "again"));
        let moments = BTreeSet::from_iter(retries.failing.values().map(|failing| failing.due));
        assert!(moments.len() > 25, "{}", moments.len());
    }
}
