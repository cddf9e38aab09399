//! Decides which snapshots are deleted.

use std::collections::BTreeMap;

use glimpse_data::records::snapshots::destination::StoredSnapshot;

/// Why a snapshot failed its verification.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Problem {
    /// Its bytes were read, and are wrong.
    Damaged,
    /// It could not be read, and may be intact.
    Unreadable,
}

/// Returns the snapshots to delete, oldest first: the damaged ones, and those with `keep` newer ones that have no
/// problem. `snapshots` are this cluster's, oldest first, and `verified` is the index of the newest one that was read
/// back intact. That one and all later ones are always kept.
pub(super) fn select_expired_snapshots<'a>(
    snapshots: &'a [StoredSnapshot],
    verified: usize,
    problems: &BTreeMap<StoredSnapshot, Problem>,
    keep: usize,
) -> Vec<&'a StoredSnapshot> {
    let mut kept = 1;
    let mut expired = Vec::new();
    for stored in snapshots.iter().take(verified).rev() {
        let problem = problems.get(stored);
        if kept >= keep || problem == Some(&Problem::Damaged) {
            expired.push(stored);
        } else if problem.is_none() {
            kept += 1;
        }
    }
    expired.reverse();
    expired
}

#[cfg(test)]
mod tests {
    use glimpse_base::Timestamp;
    use glimpse_data::records::snapshots::name::SnapshotName;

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
                select_expired_snapshots(&all, verified, &BTreeMap::new(), keep),
                Vec::from_iter(&all[..count])
            );
        }
        let damaged = BTreeMap::from([(stored(3), Problem::Damaged)]);
        assert_eq!(
            select_expired_snapshots(&all, 3, &damaged, 2),
            [&all[0], &all[2]]
        );
        assert!(select_expired_snapshots(&all, 1, &damaged, 2).is_empty());

        let unreadable = BTreeMap::from([(stored(3), Problem::Unreadable)]);
        assert_eq!(select_expired_snapshots(&all, 3, &unreadable, 2), [&all[0]]);
        assert_eq!(select_expired_snapshots(&all, 3, &unreadable, 1).len(), 3);
    }
}
