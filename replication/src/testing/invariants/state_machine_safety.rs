//! Checks State Machine Safety: no two nodes ever apply different entries at the same index.

use std::collections::BTreeMap;

use super::NodeState;
use crate::LogIndex;

#[derive(Debug, Default)]
pub(super) struct StateMachineSafety {
    /// The term of the committed entry at each index.
    pub(super) committed: BTreeMap<LogIndex, u64>,
}

impl StateMachineSafety {
    pub(super) fn check(&mut self, node: &NodeState<'_>) {
        for (index, term) in &node.committed {
            let known = *self.committed.entry(*index).or_insert(*term);
            assert_eq!(
                known, *term,
                "State Machine Safety: entry {index} is committed twice, the second time at node {}",
                node.id
            );
        }
    }
}
