//! Encodes membership changes as Raft log entries.

use protobuf::Message as _;
use raft::eraftpb::{ConfChangeSingle, ConfChangeType, ConfChangeV2, Entry, EntryType};

use crate::MemberChange;

/// Returns the log entry that makes `change`.
pub(crate) fn membership_change_entry(change: &MemberChange) -> Entry {
    let parts = [
        (ConfChangeType::AddNode, &change.voters),
        (ConfChangeType::AddLearnerNode, &change.learners),
        (ConfChangeType::RemoveNode, &change.removed),
    ];
    let parts = parts.into_iter().flat_map(|(kind, ids)| {
        ids.iter().map(move |id| {
            let mut single = ConfChangeSingle::default();
            single.set_change_type(kind);
            single.node_id = *id;
            single
        })
    });
    let mut all = ConfChangeV2::default();
    all.set_changes(parts.collect::<Vec<_>>().into());
    Entry {
        entry_type: EntryType::EntryConfChangeV2,
        // Encoding to memory fails only if a required field is missing, and none is.
        data: all.write_to_bytes().unwrap_or_default().into(),
        ..Entry::default()
    }
}
