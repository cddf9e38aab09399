//! Detects a member whose data directory was restored to an older state, and keeps it out of the cluster.
//!
//! Often only one node can tell. It saves what it found in its member list and in the registry, from which all others
//! copy it. The finding names a process and a log index, not the member as a whole, because a delayed handshake from
//! an earlier process of a healthy member looks like a rollback too.

use std::sync::Arc;

use anyhow::Result;
use glimpse_registry::{Registry, note::Note};
use serde::{Deserialize, Serialize};

use crate::members::{Member, Members, ProcessStart};

/// The evidence that a member was rolled back. Of two findings, all nodes keep the greater.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Rollback {
    /// The index that the log of any later process of the member must reach.
    index: u64,
    /// The sequence number of the start that was rejected.
    run: u64,
    /// The process that was rejected.
    incarnation: String,
}

impl Rollback {
    /// Returns a finding that keeps out the process `start` and all later ones.
    pub(crate) fn permanent(start: &ProcessStart) -> Self {
        Self {
            // This is the highest number that the member list's TOML can store.
            index: i64::MAX.unsigned_abs(),
            run: start.run,
            incarnation: start.incarnation.clone(),
        }
    }
}

/// The log indexes with which a member's handshake is compared.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LogPositions {
    /// The last entry that the member is known to have had.
    pub(crate) acknowledged: u64,
    /// The last entry that this node knows to be committed.
    pub(crate) committed: u64,
    /// The last entry that the member has applied, according to its handshake.
    pub(crate) applied: u64,
}

impl Member {
    /// Returns true if the process that this node last accepted has since been found to be rolled back.
    pub(crate) fn is_rolled_back(&self) -> bool {
        let both = self.start.as_ref().zip(self.rollback.as_ref());
        both.is_some_and(|(start, found)| start.incarnation == found.incarnation)
    }

    /// Keeps the greater of `found` and the earlier finding.
    pub(crate) fn record_rollback(&mut self, found: Option<Rollback>) {
        self.rollback = self.rollback.take().max(found);
    }

    /// Returns true if the process `start` of this member runs on an older data directory, and records new evidence.
    pub(crate) fn detect_rollback(&mut self, start: &ProcessStart, log: LogPositions) -> bool {
        let found = self.rollback.as_ref();
        if found.is_some_and(|found| found.incarnation == start.incarnation) {
            return true;
        }
        let required = found.map_or(0, |found| found.index);
        let known = self.start.as_ref();
        if start.run == 0 || known.is_some_and(|known| known.incarnation == start.incarnation) {
            return false;
        }

        let lacks_entries = start.last.is_some_and(|last| last < log.acknowledged);
        let index = match known {
            // Two processes have started from the same state, and the first may have acknowledged any entry.
            Some(known) if start.run == known.run => log.committed,
            // A healthy member may have to discard entries that are not committed.
            Some(known) if start.run < known.run || lacks_entries => {
                log.acknowledged.min(log.committed)
            }
            Some(_) | None => {
                return start
                    .last
                    .is_some_and(|last| last.max(log.applied) < required);
            }
        };
        self.record_rollback(Some(Rollback {
            index: index.max(required),
            run: start.run,
            incarnation: start.incarnation.clone(),
        }));
        true
    }
}

/// Copies new findings from the member list to the registry, and the other way. The registry's auditor deletes a
/// finding once its node is removed.
pub(crate) async fn share_findings(members: &Arc<Members>, registry: &Registry) -> Result<()> {
    for member in members.all() {
        let raft_id = member.raft_id;
        if raft_id == members.own_id {
            continue;
        }
        let note = Note::<Rollback>::new(format!("rolled-back/{raft_id}"));
        let shared = note.get(&registry.read_local())?;
        if shared > member.rollback {
            let members = Arc::clone(members);
            glimpse_base::concurrency::spawn_blocking(move || {
                members.record_rollback(raft_id, shared)
            })
            .await??;
        } else if shared < member.rollback
            && registry.status().leader != 0
            && let Some(found) = &member.rollback
        {
            note.put(registry, found).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start(run: u64, last: u64) -> ProcessStart {
        ProcessStart {
            run,
            last: Some(last),
            incarnation: format!("{run}-{last}"),
        }
    }

    fn member() -> Member {
        Member {
            start: Some(start(5, 10)),
            ..Member::new(1, "a", "a:1")
        }
    }

    fn log(acknowledged: u64) -> LogPositions {
        LogPositions {
            acknowledged,
            committed: 50,
            applied: 0,
        }
    }

    #[test]
    fn restarts_do_not_hide_a_rollback() {
        for (run, acknowledged) in [(6, 40), (5, 0)] {
            let mut member = member();
            assert!(member.detect_rollback(&start(run, 20), log(acknowledged)));
            for later in run..run + 3 {
                assert!(member.detect_rollback(&start(later, 20), log(0)));
            }
        }
    }

    #[test]
    fn delayed_handshake_does_not_exclude_a_healthy_member() {
        let mut member = member();
        assert!(member.detect_rollback(&start(4, 5), log(40)));
        assert!(!member.is_rolled_back());
        assert!(!member.detect_rollback(&start(5, 10), log(40)));
        assert!(!member.detect_rollback(&start(6, 40), log(40)));
    }
}
