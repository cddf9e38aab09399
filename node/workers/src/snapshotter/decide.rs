//! Decides when a snapshot is due and which snapshots are deleted. Only the first decision uses the clock.

use std::{collections::BTreeSet, time::Duration};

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

/// Returns the snapshots to delete: first the damaged ones, then the oldest. `snapshots` are this cluster's, oldest
/// first, and `verified` is the index of the newest one that was read back intact. That one and all later ones are
/// always kept. It counts towards `keep`, and the damaged ones do not.
pub(super) fn expired<'a>(
    snapshots: &'a [StoredSnapshot],
    verified: usize,
    damaged: &BTreeSet<StoredSnapshot>,
    keep: usize,
) -> Vec<&'a StoredSnapshot> {
    let older = snapshots.iter().take(verified);
    let (mut expired, others): (Vec<_>, Vec<_>) =
        older.partition(|stored| damaged.contains(*stored));
    let count = others.len().saturating_sub(keep.saturating_sub(1));
    expired.extend(others.into_iter().take(count));
    expired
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
    fn damaged_snapshots_expire_first_and_the_verified_one_and_those_after_it_never() {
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
            assert_eq!(
                expired(&all, verified, &BTreeSet::new(), keep),
                Vec::from_iter(&all[..count])
            );
        }
        let damaged = BTreeSet::from([stored(3)]);
        assert_eq!(expired(&all, 3, &damaged, 2), [&all[2], &all[0]]);
        assert!(expired(&all, 1, &damaged, 2).is_empty());
    }
}
