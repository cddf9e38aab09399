//! Checks Leader Append-Only: a leader never removes or replaces an entry of its own log.

use std::collections::BTreeMap;

use super::NodeState;
use crate::LogIndex;

#[derive(Debug, Default)]
pub(super) struct LeaderAppendOnly {
    /// The index and term of the last log entry, keyed by leader and term.
    last: BTreeMap<(u64, u64), (LogIndex, u64)>,
}

impl LeaderAppendOnly {
    pub(super) fn check(&mut self, node: &NodeState<'_>) {
        if !node.is_leader {
            return;
        }
        let last = node.log.last_position();
        let before = self
            .last
            .insert((node.id, node.term), (last.index, last.term));
        if let Some((index, term)) = before {
            let kept = index <= node.log.base.index || node.log.term(index) == Some(term);
            assert!(
                kept,
                "Leader Append-Only: node {} lost its entry {index}",
                node.id
            );
        }
    }
}
