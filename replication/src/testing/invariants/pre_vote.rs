//! Checks the PreVote invariant: a node that hears from no peer starts no new term, so it does not disrupt the group
//! when it reconnects.

use std::collections::BTreeMap;

use super::NodeState;

#[derive(Debug, Default)]
pub(super) struct PreVote {
    /// For each node: its last seen run and term, and whether it was the only voter.
    terms: BTreeMap<u64, (u64, u64, bool)>,
}

impl PreVote {
    pub(super) fn check(&mut self, node: &NodeState<'_>) {
        let now = (node.run, node.term, node.is_sole_voter);
        let Some((run, term, was_alone)) = self.terms.insert(node.id, now) else {
            return;
        };
        let began = run == node.run && term < node.term;
        // A sole voter may elect itself and commit a change that adds others, all in one turn.
        assert!(
            !began || node.received_message || node.is_sole_voter || was_alone,
            "PreVote: node {} began term {} without a word from anybody",
            node.id,
            node.term
        );
    }
}
