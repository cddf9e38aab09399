//! Checks Log Matching: logs that contain an entry with the same index and term are identical up to that entry.

use std::collections::BTreeMap;

use bytes::Bytes;
use raft::eraftpb::EntryType;

use super::NodeState;
use crate::LogIndex;

/// The parts of an entry that must match across logs: the previous entry's term if known, the entry's type, and its
/// data.
type Content = (Option<u64>, EntryType, Bytes);

#[derive(Debug, Default)]
pub(super) struct LogMatching {
    /// Every entry seen so far, keyed by index and term.
    pub(super) entries: BTreeMap<(LogIndex, u64), Content>,
    /// For each node, the term at each log index that has already been checked.
    seen: BTreeMap<u64, BTreeMap<LogIndex, u64>>,
}

impl LogMatching {
    pub(super) fn check(&mut self, node: &NodeState<'_>) {
        let seen = self.seen.entry(node.id).or_default();
        seen.split_off(&(node.log.last_position().index + 1));
        for entry in node.entries() {
            if seen.insert(entry.index, entry.term) == Some(entry.term) {
                break;
            }
            let before = node.log.term(entry.index - 1).filter(|term| *term > 0);
            let content = (before, entry.entry_type, entry.data.clone());
            let known = self
                .entries
                .entry((entry.index, entry.term))
                .or_insert_with(|| content.clone());
            known.0 = known.0.or(before);
            assert!(
                (known.1, &known.2) == (content.1, &content.2)
                    && (before.is_none() || known.0 == before),
                "Log Matching: entry {} of term {} is another one at node {}",
                entry.index,
                entry.term,
                node.id
            );
        }
    }
}
