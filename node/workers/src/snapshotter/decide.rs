//! Decides which snapshots are deleted.

use std::collections::BTreeSet;

use glimpse_data::snapshots::destination::StoredSnapshot;

/// Returns the snapshots to delete: first the damaged ones, then the oldest. `snapshots` are this cluster's, oldest
/// first, and `verified` is the index of the newest one that was read back intact. That one and all later ones are
/// always kept. It counts towards `keep`, and the damaged ones do not.
pub(super) fn select_expired_snapshots<'a>(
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
    use glimpse_registry::image::Timestamp;

    use super::*;

    #[test]
    fn retention_keeps_newest_verified_snapshot() {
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
                select_expired_snapshots(&all, verified, &BTreeSet::new(), keep),
                Vec::from_iter(&all[..count])
            );
        }
        let damaged = BTreeSet::from([stored(3)]);
        assert_eq!(
            select_expired_snapshots(&all, 3, &damaged, 2),
            [&all[2], &all[0]]
        );
        assert!(select_expired_snapshots(&all, 1, &damaged, 2).is_empty());
    }
}
