//! Tracks the items that a worker failed to process and when to retry each, so that a bad item does not block the
//! others and is retried less and less often.
//!
//! The table is kept in memory only. After a restart, the worker must find the items again, usually in the registry.

use std::{
    fmt::Display,
    hash::{DefaultHasher, Hash, Hasher as _},
    time::Duration,
};

use glimpse_base::concurrency::retries::Retries;
use glimpse_config::WorkersConfig;
use tokio::time::Instant;

use crate::{Finding, Report};

/// A table of failed items, with a backoff for each.
pub struct RetryTable<K> {
    retries: Retries<K, String>,
    config: WorkersConfig,
}

impl<K: Ord + Hash> RetryTable<K> {
    /// Creates an empty table.
    pub fn new(config: &WorkersConfig) -> Self {
        Self {
            retries: Retries::new(config.first_backoff, config.max_backoff),
            config: config.clone(),
        }
    }

    /// Returns true if the item may be tried now. An item that has not failed is always due.
    pub fn is_due(&self, item: &K) -> bool {
        self.retries.is_due(item)
    }

    /// Records a failure and schedules a retry. Returns false if the table already holds `workers.max_failing` other
    /// items. The item then gets no backoff, so the caller should move on to the items after it.
    pub fn record_failure(&mut self, item: K, cause: impl Display) -> bool {
        let config = &self.config;
        if self.retries.failure_count(&item) == 0
            && self.retries.failures.len() >= config.max_failing
        {
            return false;
        }
        let adjust = |item: &K, count: u32, mut delay: Duration| {
            if count >= config.quarantine_after {
                delay = config.quarantine;
            }
            add_jitter(delay, &(item, count))
        };
        self.retries.record_failure(item, cause.to_string(), adjust);
        true
    }

    /// Removes an item that has succeeded or is no longer needed.
    pub fn forget(&mut self, item: &K) {
        self.retries.failures.remove(item);
    }

    /// Keeps only the items for which `is_wanted` returns true.
    pub fn retain(&mut self, is_wanted: impl FnMut(&K) -> bool) {
        self.retries.retain(is_wanted);
    }

    /// Makes all failed items due for a retry now, even quarantined ones. Used by
    /// [`Worker::hurry`](crate::Worker::hurry).
    pub(crate) fn retry_all_now(&mut self) {
        let now = Instant::now();
        for failing in self.retries.failures.values_mut() {
            failing.due = now;
        }
    }

    /// Returns the failed items that may be retried now.
    pub fn due(&self) -> impl Iterator<Item = &K> {
        let items = self.retries.failures.keys();
        items.filter(|item| self.is_due(item))
    }

    /// Returns the items that have failed too many times in a row.
    pub fn quarantined(&self) -> impl Iterator<Item = &K> {
        let items = self.retries.failures.keys();
        items.filter(|item| self.retries.failure_count(item) >= self.config.quarantine_after)
    }

    /// Adds the quarantined items, which have failed too often in a row, to `report`. `subject` names an item in text.
    pub(crate) fn report_quarantined(&self, report: &mut Report, subject: impl Fn(&K) -> String) {
        report.quarantined += self.quarantined().count() as u64;
        let finding = |item: &K| {
            let failing = &self.retries.failures[item];
            Finding::new(
                subject(item),
                format!("failed {} times: {}", failing.count, failing.cause),
                "the worker retries it periodically; to retry now, use `glimpse worker run WORKER`",
            )
        };
        let told = self.quarantined().take(Report::MOST_FINDINGS).map(finding);
        report.findings.extend(told);
    }
}

/// Shortens `pause` by up to a quarter, so that items that failed together are not retried together. The jitter comes
/// from a hash, not a random number, so that simulation runs are repeatable.
pub(crate) fn add_jitter(pause: Duration, of: &impl Hash) -> Duration {
    let mut hasher = DefaultHasher::new();
    of.hash(&mut hasher);
    pause - pause / 1024 * u32::from(hasher.finish() as u8)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn retries(max_failing: usize) -> RetryTable<u32> {
        RetryTable::new(&WorkersConfig {
            quarantine_after: 4,
            max_failing,
            ..WorkersConfig::default()
        })
    }

    fn quarantined(retries: &RetryTable<u32>) -> (u64, usize) {
        let mut report = Report::default();
        retries.report_quarantined(&mut report, u32::to_string);
        (report.quarantined, report.findings.len())
    }

    #[tokio::test(start_paused = true)]
    async fn repeated_failures_lead_to_quarantine() {
        let mut retries = retries(10);
        for (seconds, count) in [(1, 0), (2, 0), (4, 0), (3600, 1), (3600, 1)] {
            assert!(retries.record_failure(7, "as told"));
            assert_eq!(quarantined(&retries), (count, count as usize));
            let pause = Duration::from_secs(seconds);
            tokio::time::advance(pause * 3 / 4).await;
            assert!(!retries.is_due(&7) && retries.is_due(&8), "{seconds}");
            tokio::time::advance(pause / 4).await;
            assert_eq!(Vec::from_iter(retries.due()), [&7], "{seconds}");
        }
        retries.record_failure(7, "as told");
        retries.retry_all_now();
        assert!(retries.is_due(&7));
        retries.forget(&7);
        assert_eq!(quarantined(&retries), (0, 0));
        assert!(retries.retries.failures.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn retry_table_size_is_bounded() {
        let mut retries = retries(50);
        for item in 0..60 {
            assert_eq!(retries.record_failure(item, "as told"), item < 50);
        }
        assert!(retries.record_failure(0, "again"));
        let moments =
            BTreeSet::from_iter(retries.retries.failures.values().map(|failing| failing.due));
        assert!(moments.len() > 25, "{}", moments.len());
    }
}
