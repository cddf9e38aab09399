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
    let mut all = ConfChangeV2::default();
    for (change_type, ids) in parts {
        for &node_id in ids {
            all.changes.push(ConfChangeSingle {
                change_type,
                node_id,
                ..ConfChangeSingle::default()
            });
        }
    }
    Entry {
        entry_type: EntryType::EntryConfChangeV2,
        // Encoding to memory fails only if a required field is missing, and none is.
        data: all.write_to_bytes().unwrap_or_default().into(),
        ..Entry::default()
    }
}
