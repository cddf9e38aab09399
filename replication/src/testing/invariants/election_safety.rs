//! Checks Election Safety: a term has at most one leader.

use std::collections::BTreeMap;

use super::NodeState;

#[derive(Debug, Default)]
pub(super) struct ElectionSafety {
    /// The leader of each term.
    leaders: BTreeMap<u64, u64>,
}

impl ElectionSafety {
    pub(super) fn check(&mut self, node: &NodeState<'_>) {
        if node.is_leader {
            let leader = *self.leaders.entry(node.term).or_insert(node.id);
            assert_eq!(
                leader, node.id,
                "Election Safety: two leaders in term {}",
                node.term
            );
        }
    }
}
