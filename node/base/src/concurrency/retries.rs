//! Tracks failed items and when to retry each, so that a bad item is retried less and less often.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;

/// The latest failure of an item.
pub struct Failure<E> {
    /// Why the attempt failed.
    pub cause: E,
    /// The number of consecutive failures.
    pub count: u32,
    /// When the item may be retried.
    pub due: Instant,
}

/// Failed items, each with a delay that doubles with every failure.
pub struct Retries<K, E> {
    first_delay: Duration,
    max_delay: Duration,
    /// The items whose latest attempt failed.
    pub failures: BTreeMap<K, Failure<E>>,
}

impl<K: Ord, E> Retries<K, E> {
    /// Creates an empty table.
    pub fn new(first_delay: Duration, max_delay: Duration) -> Self {
        Self {
            first_delay,
            max_delay,
            failures: BTreeMap::new(),
        }
    }

    /// Records the result of an attempt. A success clears the item's failures.
    pub fn record(&mut self, item: K, result: Result<(), E>) {
        match result {
            Ok(()) => drop(self.failures.remove(&item)),
            Err(cause) => self.record_failure(item, cause, |_, _, delay| delay),
        }
    }

    /// Records a failure. `adjust` gets the item, its number of failures and its backoff, and returns the delay.
    pub fn record_failure(
        &mut self,
        item: K,
        cause: E,
        adjust: impl FnOnce(&K, u32, Duration) -> Duration,
    ) {
        let count = self.failure_count(&item).saturating_add(1);
        let delay = backoff(count - 1, self.first_delay, self.max_delay);
        let due = Instant::now() + adjust(&item, count, delay);
        self.failures.insert(item, Failure { cause, count, due });
    }

    /// Returns why the item's latest attempt failed, if it did.
    pub fn last_failure_cause(&self, item: &K) -> Option<&E> {
        self.failures.get(item).map(|failure| &failure.cause)
    }

    /// Returns the item's number of consecutive failures.
    pub fn failure_count(&self, item: &K) -> u32 {
        self.failures.get(item).map_or(0, |failure| failure.count)
    }

    /// Returns true unless the delay after a failure is still running.
    pub fn is_due(&self, item: &K) -> bool {
        let failure = self.failures.get(item);
        failure.is_none_or(|failure| failure.due <= Instant::now())
    }

    /// Keeps only the items for which `is_wanted` returns true.
    pub fn retain(&mut self, mut is_wanted: impl FnMut(&K) -> bool) {
        self.failures.retain(|item, _| is_wanted(item));
    }
}

/// Returns the exponential backoff for a failure that follows `failures` consecutive earlier ones.
///
/// This is for the workers, whose delays the simulation replays from a failure count. Other retry loops use backon.
pub fn backoff(failures: u32, first: Duration, max: Duration) -> Duration {
    first
        .saturating_mul(2_u32.saturating_pow(failures))
        .min(max)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_up_to_maximum() {
        let table = [(0, 1), (1, 2), (5, 32), (6, 60), (31, 60), (200, 60)];
        for (failures, seconds) in table {
            let pause = backoff(failures, Duration::from_secs(1), Duration::from_secs(60));
            assert_eq!(pause, Duration::from_secs(seconds), "{failures} failures");
        }
    }

    #[test]
    fn successful_attempt_clears_retry_backoff() {
        let hour = Duration::from_secs(3600);
        let mut retries = Retries::new(hour, hour);
        retries.record(7, Err("first"));
        retries.record(7, Err("second"));
        assert_eq!(
            (retries.failure_count(&7), retries.last_failure_cause(&7)),
            (2, Some(&"second"))
        );
        assert!(!retries.is_due(&7) && retries.is_due(&8));
        retries.record(7, Ok(()));
        assert!(retries.is_due(&7) && retries.failures.is_empty());
    }
}
