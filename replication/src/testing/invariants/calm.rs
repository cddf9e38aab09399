//! PreVote: who hears nobody begins no term, so that it disturbs nobody when it comes back.

use std::collections::BTreeMap;

use super::Seen;

#[derive(Debug, Default)]
pub(super) struct Calm {
    /// By node: its run and term, and whether it was alone.
    terms: BTreeMap<u64, (u64, u64, bool)>,
}

impl Calm {
    pub(super) fn check(&mut self, node: &Seen<'_>) {
        let now = (node.run, node.term, node.alone);
        let Some((run, term, was_alone)) = self.terms.insert(node.id, now) else {
            return;
        };
        let began = run == node.run && term < node.term;
        // A sole voter may elect itself and commit a change that adds others, all in one turn.
        assert!(
            !began || node.heard || node.alone || was_alone,
            "PreVote: node {} began term {} without a word from anybody",
            node.id,
            node.term
        );
    }
}
