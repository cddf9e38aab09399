//! Election timeouts drawn from a seed. raft-rs draws them from the thread-local random generator, which would make
//! runs impossible to reproduce.

use glimpse_base::random::Random;
use raft::{Raft, StateRole};

use crate::log::Log;

/// Draws a new election timeout whenever the term, the role or the leader changes.
pub(crate) struct ElectionTimeouts {
    random: Random,
    drawn_for: Option<(u64, StateRole, u64)>,
    ticks: usize,
}

impl ElectionTimeouts {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            random: Random::new(seed),
            drawn_for: None,
            ticks: 0,
        }
    }

    /// Makes this node campaign soon. `rank` is its position in the order of candidates, starting at 0.
    pub(crate) fn campaign_soon(&mut self, raft: &mut Raft<Log>, rank: usize) {
        /// Ticks allowed for each candidate's campaign.
        const CAMPAIGN_TICKS: usize = 2;
        let base = raft.election_timeout();
        self.drawn_for = Some((raft.term, raft.state, raft.leader_id));
        self.ticks = base.saturating_add(rank.saturating_mul(CAMPAIGN_TICKS));
        raft.election_elapsed = raft.election_elapsed.max(base);
    }

    /// Sets Raft's election timeout, drawing a new one if necessary. Must be called before each tick.
    pub(crate) fn set_randomized_timeout(&mut self, raft: &mut Raft<Log>) {
        let now = (raft.term, raft.state, raft.leader_id);
        if self.drawn_for != Some(now) {
            self.drawn_for = Some(now);
            // Between one and two times the base timeout, as in the Raft paper.
            let base = raft.election_timeout();
            let extra = self.random.below(base as u64);
            self.ticks = base.saturating_add(usize::try_from(extra).unwrap_or(0));
        }
        raft.set_randomized_election_timeout(self.ticks);
    }
}
