//! The reaper's decisions, as pure functions.

use std::time::Duration;

use glimpse_config::ReaperConfig;
use glimpse_replication::planted::is_planted;

/// The facts that determine whether an upload in the registry is dead, meaning that it can never complete.
#[derive(Debug, Clone, Copy)]
pub(crate) struct UploadFacts {
    /// Whether this node received the upload.
    pub(crate) from_this_node: bool,
    /// Whether this process received the upload.
    pub(crate) from_this_process: bool,
    /// Whether a running task of this process owns the upload.
    pub(crate) is_running: bool,
    /// Whether the upload is resumable, so that any later process of this node can continue it.
    pub(crate) is_resumable: bool,
    /// Whether the upload is known never to continue, even if it is resumable.
    pub(crate) has_ended: bool,
    /// Whether the upload's lease has expired by the time of the Raft log. The registry then does not let the upload
    /// finish unless the uploading process renews the lease first.
    pub(crate) lease_expired: bool,
    /// Whether the image exists and has data, in which case the object under its key does not belong to the upload.
    pub(crate) image_has_data: bool,
}

/// Whether an upload can still complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UploadState {
    /// The upload may still complete.
    Alive,
    /// The upload will never complete.
    Dead(Removal),
}

/// What to remove for a dead upload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Removal {
    /// Remove only the upload's row in the registry.
    Row,
    /// Remove the object under the image's key, and then the upload's row in the registry.
    Object,
}

/// Decides whether an upload is dead, and if so what to remove.
pub(crate) fn classify_upload_liveness(facts: &UploadFacts) -> UploadState {
    // A running task cleans up its own upload, even if the lease has expired.
    if facts.is_running {
        return UploadState::Alive;
    }
    let process_gone = facts.from_this_node && !facts.from_this_process && !facts.is_resumable;
    if !process_gone && !facts.lease_expired && !facts.has_ended {
        return UploadState::Alive;
    }
    UploadState::Dead(if facts.image_has_data {
        Removal::Row
    } else {
        Removal::Object
    })
}

/// Returns how long an upload's lease can be, which its row does not say. `span` is the time from the upload's start to
/// the end of its lease. A jump of the clock before the start thus does not prolong the lease.
pub(super) fn longest_possible_lease(
    span: Duration,
    ordinary: Duration,
    resumable: Duration,
) -> Duration {
    span.min(resumable).max(ordinary)
}

/// The classification of a stored object according to the registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ObjectClass {
    /// The key is not an image ID, or is an ID that was never assigned.
    Unknown,
    /// An upload to the object's image is in progress.
    Uploading,
    /// The object's image has data, at this location or another.
    ImageHasData,
    /// The object's image has data, but its record lists none in this store. This store may be one that the record does
    /// list, under another name.
    Unrecorded,
    /// The object is on this node's own disk, but the image's recorded copies in this store are on other members.
    Stray,
    /// The object's image is deleted but still retained, and has lost its locations to Glance's own purge.
    Retained,
    /// The object's image was deleted, or has neither data nor an upload in progress.
    Leftover,
}

/// What to do with an object found by a scan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OrphanAction {
    /// The object is not an orphan.
    Keep,
    /// The object looks like an orphan and must be checked again later.
    Suspect,
    /// The object is a confirmed orphan.
    Remove,
}

/// Decides whether an object is an orphan. `seen` is how long it has been suspected, or `None` if this is the first
/// sighting.
pub(crate) fn decide_orphan_removal(
    object: &ObjectClass,
    seen: Option<Duration>,
    grace: Duration,
) -> OrphanAction {
    match object {
        ObjectClass::Unknown
        | ObjectClass::Uploading
        | ObjectClass::ImageHasData
        | ObjectClass::Retained
        | ObjectClass::Unrecorded => OrphanAction::Keep,
        ObjectClass::Leftover | ObjectClass::Stray => {
            if is_planted("the grace is ignored") || seen.is_some_and(|seen| seen >= grace) {
                OrphanAction::Remove
            } else {
                OrphanAction::Suspect
            }
        }
    }
}

/// Returns true if so much of a store looks orphaned that the store or the registry may be the wrong one.
pub(crate) fn exceeds_orphan_limit(orphans: u64, objects: u64, config: &ReaperConfig) -> bool {
    orphans > config.max_orphans
        && orphans * 100 > objects * u64::from(config.max_orphan_percent)
        && !is_planted("any number of orphans is believed")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_of_a_recent_upload_is_short() {
        for (span, expected) in [(0, 5), (7, 7), (9000, 1440)] {
            let [span, ordinary, resumable] = [span, 5, 1440].map(Duration::from_secs);
            assert_eq!(
                longest_possible_lease(span, ordinary, resumable).as_secs(),
                expected
            );
        }
    }

    #[test]
    fn abandoned_uploads_are_classified_dead() {
        use UploadState::{Alive, Dead};
        // Each row: (from this node, from this process, task running, lease expired), and the result if the image has
        // no data.
        let table = [
            ((true, true, true, false), Alive),
            // The upload's own task cleans it up.
            ((true, true, true, true), Alive),
            // The upload's task gave up without learning whether it had committed, so the upload stays alive until its
            // lease expires.
            ((true, true, false, false), Alive),
            ((true, true, false, true), Dead(Removal::Object)),
            ((true, false, false, false), Dead(Removal::Object)),
            ((true, false, false, true), Dead(Removal::Object)),
            ((false, false, false, false), Alive),
            ((false, false, false, true), Dead(Removal::Object)),
        ];
        for ((of_this_node, of_this_process, live, lease_over), expected_action) in table {
            let mut facts = UploadFacts {
                from_this_node: of_this_node,
                from_this_process: of_this_process,
                is_running: live,
                is_resumable: false,
                has_ended: false,
                lease_expired: lease_over,
                image_has_data: false,
            };
            assert_eq!(
                classify_upload_liveness(&facts),
                expected_action,
                "{facts:?}"
            );
            facts.image_has_data = true;
            let kept = match expected_action {
                Alive => Alive,
                Dead(_) => Dead(Removal::Row),
            };
            assert_eq!(classify_upload_liveness(&facts), kept, "{facts:?}");
        }
    }

    #[test]
    fn resumable_upload_survives_restart() {
        let facts = UploadFacts {
            from_this_node: true,
            from_this_process: false,
            is_running: false,
            is_resumable: true,
            has_ended: false,
            lease_expired: false,
            image_has_data: false,
        };
        let dead = UploadState::Dead(Removal::Object);
        assert_eq!(classify_upload_liveness(&facts), UploadState::Alive);
        assert_eq!(
            classify_upload_liveness(&UploadFacts {
                has_ended: true,
                ..facts
            }),
            dead
        );
        let lease_over = true;
        assert_eq!(
            classify_upload_liveness(&UploadFacts {
                lease_expired: lease_over,
                ..facts
            }),
            dead
        );
        let live = true;
        let running = UploadFacts {
            is_running: live,
            lease_expired: lease_over,
            has_ended: true,
            ..facts
        };
        assert_eq!(classify_upload_liveness(&running), UploadState::Alive);
    }

    #[test]
    fn orphan_limit_requires_both_count_and_share() {
        for (orphans, objects, expected) in [
            (10, 10, false),
            (11, 11, true),
            (11, 109, true),
            (11, 110, false),
            (0, 0, false),
        ] {
            let found = exceeds_orphan_limit(orphans, objects, &ReaperConfig::default());
            assert_eq!(found, expected, "{orphans} of {objects}");
        }
    }

    #[test]
    fn orphans_are_removed_after_grace_period() {
        let grace = Duration::from_secs(60);
        let long = Some(Duration::from_secs(3600));
        for kept in [
            ObjectClass::Unknown,
            ObjectClass::Uploading,
            ObjectClass::ImageHasData,
            ObjectClass::Retained,
            ObjectClass::Unrecorded,
        ] {
            for seen in [None, Some(Duration::ZERO), long] {
                assert_eq!(
                    decide_orphan_removal(&kept, seen, grace),
                    OrphanAction::Keep,
                    "{kept:?}"
                );
            }
        }
        let table = [
            (None, OrphanAction::Suspect),
            (Some(Duration::ZERO), OrphanAction::Suspect),
            (Some(Duration::from_secs(59)), OrphanAction::Suspect),
            (Some(grace), OrphanAction::Remove),
            (long, OrphanAction::Remove),
        ];
        for (seen, expected_action) in table {
            assert_eq!(
                decide_orphan_removal(&ObjectClass::Leftover, seen, grace),
                expected_action,
                "{seen:?}"
            );
        }
        // An orphan must be seen twice, even with a grace period of zero.
        assert_eq!(
            decide_orphan_removal(&ObjectClass::Leftover, None, Duration::ZERO),
            OrphanAction::Suspect
        );
    }
}
