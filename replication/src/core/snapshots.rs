//! Creates snapshots for followers that are too far behind, tracks their transfers, and expires them.

use std::sync::Arc;

use raft::{
    ProgressState, SnapshotStatus,
    eraftpb::{Message, Snapshot as RaftSnapshot},
};

use super::{Core, SentSnapshot};
use crate::{Fault, StateMachine, transport::Attached};

/// How long the leader keeps a snapshot for followers, in election timeouts. A sent snapshot also counts as lost if the
/// follower has not confirmed it this long after the transfer ended.
const SNAPSHOT_TTL_ELECTIONS: u64 = 3;

impl<M: StateMachine> Core<M> {
    /// Creates a snapshot if Raft has asked for one. Raft gets it when it asks again.
    pub(super) fn create_snapshot_if_requested(&mut self) -> Result<(), Fault> {
        if !self.raw.store().snapshot_slot().take_request() {
            return Ok(());
        }
        let data = self.machine.snapshot()?;
        let index = self.machine.applied_index();
        let log = self.raw.store();
        let state = log.state();
        let Some(term) = state.term(index) else {
            return Ok(());
        };
        let mut snapshot = RaftSnapshot::default();
        let metadata = snapshot.mut_metadata();
        metadata.index = index;
        metadata.term = term;
        metadata.set_conf_state(state.members_at(index));
        log.snapshot_slot().put(Some(snapshot));
        self.prepared_snapshot = Some((index, data, self.now));
        Ok(())
    }

    /// Returns the data for a snapshot message and records the transfer. Returns `None` if that snapshot has just
    /// expired. The message then counts as lost, and Raft asks for a new snapshot.
    pub(crate) fn attach_snapshot(&mut self, message: &Message) -> Option<Attached> {
        let index = message.get_snapshot().get_metadata().index;
        let prepared = self.prepared_snapshot.as_ref();
        let data = prepared.filter(|data| data.0 == index);
        let attached = data.map(|(_, data, _)| Attached::new(Arc::clone(data)));
        let sent = SentSnapshot {
            index,
            transfer: attached
                .as_ref()
                .map(Attached::transfer_watcher)
                .unwrap_or_default(),
            last_active_tick: self.now,
        };
        self.snapshots_sent.insert(message.to, sent);
        attached
    }

    pub(super) fn expire_snapshots_and_transfers(&mut self) {
        let timeout_ticks =
            (self.config.election_ticks as u64).saturating_mul(SNAPSHOT_TTL_ELECTIONS);
        let now = self.now;
        let is_expired = |since: u64| now.saturating_sub(since) >= timeout_ticks;
        if self
            .prepared_snapshot
            .take_if(|data| is_expired(data.2))
            .is_some()
        {
            self.raw.store().snapshot_slot().put(None);
        }
        let has_timed_out = |_: &u64, sent: &mut SentSnapshot| {
            if sent.transfer.strong_count() > 0 {
                sent.last_active_tick = now;
            }
            is_expired(sent.last_active_tick)
        };
        let lost = self.snapshots_sent.extract_if(.., has_timed_out);
        let lost: Vec<u64> = lost.map(|(peer, _)| peer).collect();
        for peer in lost {
            let progress = self.raw.raft.prs().get(peer);
            if progress.is_some_and(|progress| progress.state == ProgressState::Snapshot) {
                self.raw.report_snapshot(peer, SnapshotStatus::Failure);
            }
        }
    }
}
