//! Checks One Vote: a node never changes its vote within a term, even across restarts.

use std::collections::BTreeMap;

use super::NodeState;

#[derive(Debug, Default)]
pub(super) struct OneVote {
    /// Term and vote of each node as they were last seen.
    votes: BTreeMap<u64, (u64, u64)>,
}

impl OneVote {
    pub(super) fn check(&mut self, node: &NodeState<'_>) {
        let before = self.votes.insert(node.id, (node.term, node.vote));
        if let Some((term, vote)) = before.filter(|(_, vote)| *vote != 0) {
            assert!(
                term != node.term || vote == node.vote,
                "One Vote: node {} had voted for {vote} in term {term}, and now has for {}",
                node.id,
                node.vote
            );
        }
    }
}
