//! A pure function that decides what the updater does about an image.

/// The inputs to the decision about one image.
#[derive(Debug, Clone, Copy)]
pub(super) struct UpdateFacts {
    /// Whether the image is active or deactivated, and not held by a task.
    pub(super) is_settled: bool,
    /// Whether one of the image's locations has an outdated store ID or outdated credentials that can be corrected.
    pub(super) has_stale_location: bool,
    /// Whether the image lacks a manifest or the required hashes.
    pub(super) needs_backfill: bool,
    /// Whether the image's size is known and a configured store has its data.
    pub(super) is_readable: bool,
    /// Whether the image has been unchanged for `min_age`, or need not be.
    pub(super) is_old: bool,
}

/// An update that an image's record needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RecordUpdate {
    RepairLocations,
    Backfill,
}

impl RecordUpdate {
    /// Returns the descriptions of the problem and its remedy, for a finding.
    pub(super) const fn problem_and_remedy(self) -> (&'static str, &'static str) {
        match self {
            Self::RepairLocations => (
                "a location has a stale store ID or stale credentials",
                "the updater corrects it",
            ),
            Self::Backfill => (
                "the image lacks hashes or a manifest",
                "the updater reads the image and records them",
            ),
        }
    }
}

pub(super) fn decide_record_update(facts: UpdateFacts) -> Option<RecordUpdate> {
    if !facts.is_settled {
        None
    } else if facts.has_stale_location {
        Some(RecordUpdate::RepairLocations)
    } else {
        (facts.needs_backfill && facts.is_readable && facts.is_old)
            .then_some(RecordUpdate::Backfill)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_backfill_needs_minimum_age_unlike_location_repair() {
        let heal = Some(RecordUpdate::RepairLocations);
        let describe = Some(RecordUpdate::Backfill);
        for (row, expected) in [
            ([true, true, true, false, false], heal),
            ([true, false, true, true, true], describe),
            ([false, true, true, true, true], None),
            ([true, false, false, true, true], None),
            ([true, false, true, false, true], None),
            ([true, false, true, true, false], None),
        ] {
            let facts = UpdateFacts {
                is_settled: row[0],
                has_stale_location: row[1],
                needs_backfill: row[2],
                is_readable: row[3],
                is_old: row[4],
            };
            assert_eq!(decide_record_update(facts), expected, "{facts:?}");
        }
    }
}
