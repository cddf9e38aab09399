//! Pure functions that decide what to do for an image at a remote site, and what may be deleted there.

use glimpse_client::Record;

use super::ledger::Entry;

/// The state of an image at the local site.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LocalState {
    Gone,
    /// The image is receiving its data, or is deleted but may still be restored.
    Unsettled,
    Settled {
        /// Whether a placement rule requires the image at the remote site.
        is_wanted: bool,
        /// A fingerprint that changes with the image's record and members.
        state: u64,
    },
}

/// The action due for an image, most urgent first, so that deletions and updates do not wait for new copies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SyncAction {
    Delete,
    Update,
    Copy,
    /// The image has not changed locally, but check it at the remote site, where someone may have changed it.
    Recheck,
}

/// Returns the action due for an image, or `None` if there is none for this site.
///
/// An image that was copied to the site is kept in sync even when no rule requires it any more. Otherwise the copy
/// would stay public when the image is made private. The copy is not deleted either, because the site would never
/// accept its ID again.
pub(super) fn decide_site_sync_action(
    local: LocalState,
    entry: Option<&Entry>,
) -> Option<SyncAction> {
    match (local, entry) {
        (LocalState::Unsettled, _) | (LocalState::Gone, None) => None,
        (LocalState::Gone, Some(_)) => Some(SyncAction::Delete),
        (LocalState::Settled { is_wanted, .. }, None) => is_wanted.then_some(SyncAction::Copy),
        (LocalState::Settled { is_wanted, state }, Some(entry)) => (is_wanted || entry.is_ours)
            .then_some(match entry.agreed {
                None => SyncAction::Copy,
                Some(agreed) if agreed != state => SyncAction::Update,
                Some(_) => SyncAction::Recheck,
            }),
    }
}

/// Returns true if the site's image is the one that this cluster put there.
pub(super) fn was_replicated_from_here(entry: &Entry, remote: &Record) -> bool {
    let checksum = entry.checksum.as_deref();
    let has_that_data = entry.size == remote.size() && checksum == remote.text("checksum");
    entry.is_ours && (remote.status() == "queued" || remote.has_data() && has_that_data)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn entry(is_ours: bool, agreed: Option<u64>) -> Option<Entry> {
        let size = Some(3);
        let checksum = Some("aa".to_owned());
        Some(Entry {
            is_ours,
            size,
            checksum,
            agreed,
        })
    }

    #[test]
    fn sync_action_follows_local_state_and_replication_history() {
        let settled = |is_wanted| LocalState::Settled {
            is_wanted,
            state: 7,
        };
        for (here, entry, expected) in [
            (LocalState::Gone, None, None),
            (
                LocalState::Gone,
                entry(true, None),
                Some(SyncAction::Delete),
            ),
            (LocalState::Unsettled, entry(true, Some(6)), None),
            (settled(false), None, None),
            (settled(true), None, Some(SyncAction::Copy)),
            (settled(true), entry(true, None), Some(SyncAction::Copy)),
            (
                settled(true),
                entry(true, Some(7)),
                Some(SyncAction::Recheck),
            ),
            (
                settled(false),
                entry(true, Some(6)),
                Some(SyncAction::Update),
            ),
            (settled(false), entry(false, Some(6)), None),
        ] {
            assert_eq!(
                decide_site_sync_action(here, entry.as_ref()),
                expected,
                "{here:?} {entry:?}"
            );
        }
    }

    #[test]
    fn foreign_remote_image_is_not_our_copy() {
        for (is_ours, status, size, checksum, expected) in [
            (true, "active", Some(3), Some("aa"), true),
            (true, "deactivated", Some(3), Some("aa"), true),
            (true, "queued", None, None, true),
            (false, "active", Some(3), Some("aa"), false),
            (false, "queued", None, None, false),
            (true, "active", Some(3), Some("bb"), false),
            (true, "active", Some(4), Some("aa"), false),
            (true, "active", Some(3), None, false),
            (true, "saving", None, None, false),
        ] {
            let id = "71c675ab-d94f-49cd-a114-e12490b328d9";
            let there = json!({"id": id, "status": status, "size": size, "checksum": checksum});
            let entry = entry(is_ours, None).unwrap();
            let there = Record::new(there).unwrap();
            assert_eq!(
                was_replicated_from_here(&entry, &there),
                expected,
                "{there:?}"
            );
        }
    }
}
