//! Logs the name of each new leader, which Raft knows only by its id, and what a node without a leader is waiting for.

use std::time::{Duration, Instant};

use crate::Cluster;

/// How long a node has no leader before it logs that it is waiting. An ordinary election is over by then.
const FIRST_WARNING: Duration = Duration::from_secs(5);
/// How often the warning is repeated.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// What has been logged about the leader.
pub(crate) struct LeaderLog {
    /// The Raft id of the leader at the last call, or 0 if there was none.
    leader: u64,
    next_warning: Instant,
}

impl LeaderLog {
    pub(crate) fn new() -> Self {
        Self {
            leader: 0,
            next_warning: Instant::now() + FIRST_WARNING,
        }
    }

    /// Logs a change of the leader, or a warning if there has been no leader for a while.
    pub(crate) fn log_leader_change(&mut self, cluster: &Cluster) {
        let status = cluster.raft_status();
        // A node with a database backend has no log and no leader.
        if status.run == 0 {
            return;
        }
        if status.leader != self.leader {
            (self.leader, self.next_warning) = (status.leader, Instant::now() + FIRST_WARNING);
            if let Some(leader) = cluster.members.get(status.leader) {
                tracing::info!(
                    leader.name,
                    raft.leader = status.leader,
                    raft.term = status.term,
                    "the cluster has a leader"
                );
            }
        }
        if status.leader == 0 && self.next_warning <= Instant::now() {
            self.next_warning = Instant::now() + WARNING_INTERVAL;
            tracing::warn!(
                unreachable = cluster.unreachable_peers().join(", "),
                "waiting for a quorum of the voters to elect a leader"
            );
        }
    }
}
