//! Decides when a snapshot is due and which snapshots are deleted. Only the first decision uses the clock.

use std::time::Duration;

use glimpse_config::Schedule;
use glimpse_data::snapshots::destination::StoredSnapshot;
use glimpse_registry::image::Timestamp;

/// How far in the future a snapshot may be dated before the node concludes that a clock was wrong. Not configurable,
/// because exceeding it only causes one additional snapshot.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(60);

/// Returns when the snapshot after the one taken at `newest` is due. A snapshot from the future must not suspend the
/// schedule until then, so the next one is due at once.
pub(super) fn due_at(schedule: &Schedule, newest: Timestamp, now: Timestamp) -> Timestamp {
    let next = schedule.next_after(newest);
    next.filter(|_| newest.since(now) <= MAX_CLOCK_SKEW)
        .unwrap_or(now)
}

/// Returns the snapshots to delete, oldest first. `snapshots` are this cluster's, oldest first, and `verified` is the
/// index of the newest one that was read back intact. That one is always kept, and counts towards `keep`.
pub(super) fn expired(
    snapshots: &[StoredSnapshot],
    verified: usize,
    keep: usize,
) -> &[StoredSnapshot] {
    let count = verified.saturating_sub(keep.saturating_sub(1));
    snapshots.get(..count).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use glimpse_data::snapshots::name::SnapshotName;

    use super::*;

    #[test]
    fn a_snapshot_is_due_at_the_next_scheduled_time_or_at_once_if_the_last_is_from_the_future() {
        let minute = |count: u64| Timestamp(count * 60_000_000);
        let hourly = Schedule::try_from("@hourly".to_owned()).unwrap();
        for (newest, now, due) in [
            (60, 61, 120),
            (60, 9000, 120),
            (60, 59, 120),
            (9000, 61, 61),
        ] {
            assert_eq!(due_at(&hourly, minute(newest), minute(now)), minute(due));
        }
    }

    #[test]
    fn the_verified_snapshot_and_those_after_it_never_expire() {
        let stored = |sequence| StoredSnapshot {
            name: SnapshotName {
                cluster_id: "a".to_owned(),
                sequence,
                taken_at: Timestamp(0),
            },
            url: String::new(),
            size: 0,
        };
        let all = [1, 2, 3, 4].map(stored);
        for (verified, keep, count) in [
            (3, 1, 3),
            (3, 2, 2),
            (3, 9, 0),
            (1, 1, 1),
            (0, 1, 0),
            (3, 0, 3),
        ] {
            assert_eq!(expired(&all, verified, keep), &all[..count]);
        }
    }
}
