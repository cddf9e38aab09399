//! Decides when this node leaves a lease to the others: while it is worse than a peer at that work (`member_faults`), or
//! while the work makes no progress here.
//!
//! The node then merely stops renewing the lease. Its work ends at the lease's deadline, and another node takes over
//! exactly as if this one had stopped. If none does, this node takes the lease for a while and does what it can.

use std::{sync::Arc, time::Duration};

use glimpse_data::worker_state::{LeaseState, SharedWorkerState};
use glimpse_replication::planted::is_planted;
use tokio::time::Instant;

use super::member_faults::{MemberFaults, Needs};

/// For how many lease durations a node keeps a lease that no other wanted, before it offers it again.
const LAST_RESORT_LEASES: u32 = 10;
/// After how many lease durations without an attempt a node's failures are forgotten.
const FAILURE_MEMORY_LEASES: u32 = 4;

/// The state of one lease on this node. It is shared, because several workers may work under the same lease.
pub(crate) struct Handover {
    name: String,
    needs: Needs<'static>,
    state: Arc<SharedWorkerState>,
    faults: Box<dyn Fn() -> MemberFaults + Send + Sync>,
}

impl Handover {
    pub(crate) fn new(
        name: &str,
        needs: Needs<'static>,
        state: &Arc<SharedWorkerState>,
        faults: impl Fn() -> MemberFaults + Send + Sync + 'static,
    ) -> Self {
        Self {
            name: name.to_owned(),
            needs,
            state: Arc::clone(state),
            faults: Box::new(faults),
        }
    }

    fn with_state<T>(&self, access: impl FnOnce(&mut LeaseState) -> T) -> T {
        let mut leases = self.state.leases.lock();
        access(leases.entry(self.name.clone()).or_default())
    }

    /// Records the outcome of an attempt at one part of the work, such as one store.
    pub(super) fn record_attempt(&self, part: &str, has_succeeded: bool) {
        let now = Instant::now();
        self.with_state(|state| {
            if has_succeeded {
                state.failing.remove(part);
            } else {
                let (_, last) = state.failing.entry(part.to_owned()).or_insert((now, now));
                *last = now;
            }
        });
    }

    /// Records that the lease was taken or renewed.
    pub(super) fn record_renewal(&self, is_last_resort: bool) {
        let now = Instant::now();
        self.with_state(|state| {
            state.renewed_at = Some(now);
            if is_last_resort {
                state.last_resort_since = Some(now);
            }
        });
    }

    /// Returns true if this node should leave the lease, whose duration is `lease`, to the others.
    pub(super) fn should_leave(&self, lease: Duration) -> bool {
        let faults = (self.faults)();
        let is_unfit = faults.should_leave(self.needs);
        let should_leave = self.with_state(|state| {
            let memory = lease.saturating_mul(FAILURE_MEMORY_LEASES);
            state.failing.retain(|_, (_, last)| last.elapsed() < memory);
            let mut failing = state.failing.values();
            let is_stalled = failing.any(|(first, last)| last.duration_since(*first) >= lease / 2);

            let turn = lease.saturating_mul(LAST_RESORT_LEASES);
            let has_turn = state
                .last_resort_since
                .is_some_and(|at| at.elapsed() < turn);
            (is_unfit || is_stalled) && faults.has_peers() && !has_turn
        });
        should_leave && !is_planted("a sick member never gives up its lease")
    }

    /// Returns true if no other node wants the lease, which this node has seen unchanged since `unchanged_since`.
    ///
    /// A healthy node waits for one lease duration. The last holder waits longest, so that nodes with different faults
    /// take turns. None waits for two durations, after which a node without notifications stops their recording.
    pub(super) fn is_unwanted(
        &self,
        lease: Duration,
        is_own: bool,
        unchanged_since: Instant,
    ) -> bool {
        if is_own {
            let renewed_at = self.with_state(|state| state.renewed_at);
            renewed_at.unwrap_or(unchanged_since).elapsed() >= lease * 3 / 2
        } else {
            unchanged_since.elapsed() >= lease * 5 / 4
        }
    }
}
