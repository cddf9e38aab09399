//! Checks Leader Completeness: an entry committed in one term is in the logs of the leaders of all later terms.

use std::collections::{BTreeMap, BTreeSet};

use super::NodeState;
use crate::LogIndex;

#[derive(Debug, Default)]
pub(super) struct LeaderCompleteness {
    /// For each committed index: the entry's term, and the first term in which any node knew it to be committed.
    committed: BTreeMap<LogIndex, (u64, u64)>,
    /// The terms whose leaders have been checked.
    terms: BTreeSet<u64>,
}

impl LeaderCompleteness {
    pub(super) fn check(&mut self, node: &NodeState<'_>) {
        for (index, term) in &node.committed {
            let known = self.committed.entry(*index).or_insert((*term, node.term));
            known.1 = known.1.min(node.term);
        }
        if !node.is_leader || !self.terms.insert(node.term) {
            return;
        }
        for (index, (term, since)) in self.committed.range(node.log.base.index + 1..) {
            assert!(
                *since >= node.term || node.log.term(*index) == Some(*term),
                "Leader Completeness: node {} leads in term {} without entry {index} of term {term}",
                node.id,
                node.term
            );
        }
    }
}
