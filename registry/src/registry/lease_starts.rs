//! Chooses the time from which the lease on a singleton task counts.
//!
//! A takeover succeeds if the lease still has the expiry that the new owner observed. Every takeover and renewal must
//! therefore change the expiry, even if the local clock is behind and the registry's time has not advanced.

use std::time::Duration;

use glimpse_base::Timestamp;

/// The resolution of a [`Timestamp`].
const TICK: Duration = Duration::from_micros(1);

/// An earlier start that is this far in the future dates from before a rewind of the registry's time, and is ignored.
const MAX_AHEAD: Duration = Duration::from_secs(10);

/// The start of the last lease that this process requested.
#[derive(Default)]
pub(super) struct LeaseStarts {
    last: Timestamp,
}

impl LeaseStarts {
    /// Returns the start of a new lease. In a takeover, `replaced` is the start of the other process's lease.
    pub(super) fn next(&mut self, now: Timestamp, replaced: Option<Timestamp>) -> Timestamp {
        let mut start = now;
        // The last request counts even if it timed out, because it may have been committed.
        for earlier in [Some(self.last), replaced].into_iter().flatten() {
            if earlier.since(now) < MAX_AHEAD {
                start = start.max(earlier.plus(TICK));
            }
        }
        self.last = start;
        start
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EARLIER: Timestamp = Timestamp(1_000_000);
    const LATER: Timestamp = Timestamp(100_000_000);

    #[test]
    fn renewals_and_takeovers_start_later_although_time_does_not_advance() {
        let (mut owner, mut successor) = (LeaseStarts::default(), LeaseStarts::default());
        let first = owner.next(LATER, None);
        let renewed = owner.next(LATER, None);
        assert!(renewed > first);

        let taken_over = successor.next(LATER, Some(renewed));
        assert!(taken_over > renewed);
        assert!(successor.next(LATER, None) > taken_over);
    }

    #[test]
    fn starts_from_before_a_rewind_are_ignored() {
        let mut starts = LeaseStarts::default();
        assert_eq!(starts.next(LATER, None), LATER);
        assert_eq!(starts.next(EARLIER, Some(LATER)), EARLIER);
    }
}
