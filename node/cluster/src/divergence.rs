//! Keeps out a member that has acknowledged writes which the cluster has lost, so that nothing overwrites them.
//!
//! This happens if a rollback of another member's data directory goes unnoticed (see `rollback`). Only the leader's
//! Raft core can tell. The leader saves the finding in its member list and in the registry, from which all others copy
//! it. It lasts until the member is removed or replaced. The record in the registry also makes the API serve only
//! admins until an operator confirms the loss.
//!
//! If no user's write is among the lost ones, there is nothing to recover or to confirm. The member's log still cannot be
//! continued, so it counts as rolled back.

use std::sync::Arc;

use anyhow::Result;
use glimpse_registry::{Registry, cluster::diverged_note};
use glimpse_replication::Loss;

use crate::{members::Members, rollback::Rollback};

/// The start of the refusal that a diverged member gets. It is part of the peer protocol, which refuses in plain text.
const WRITES_LOST: &str = "acknowledged writes were lost";

/// What the operator has to do after [`WRITES_LOST`].
const WRITES_LOST_REMEDY: &str = "the node that is cut off from the quorum still has those writes. Keep its data \
    directory and its stores, and follow \"Recover lost writes\" in docs/cluster.md";

/// Returns what to do if a connection has failed because one of the two members has diverged.
pub fn remedy_for_refusal(error: &str) -> Option<&'static str> {
    error.contains(WRITES_LOST).then_some(WRITES_LOST_REMEDY)
}

/// Returns why the member `name` is kept out.
pub(crate) fn describe(name: &str) -> String {
    format!(
        "{WRITES_LOST} when a voter returned to an older state: the log of {name:?} has diverged from the leader's"
    )
}

/// Copies new findings from Raft and from the registry to the member list, and from there to the registry.
pub(crate) async fn share_findings(members: &Arc<Members>, registry: &Registry) -> Result<()> {
    let status = registry.status();
    for member in members.all() {
        let raft_id = member.raft_id;
        if raft_id == members.own_id {
            continue;
        }
        let note = diverged_note(raft_id);
        let is_shared = registry.has_note(note.key())?;
        let loss = status.diverged.get(&raft_id).copied();
        if !member.has_diverged && (is_shared || loss == Some(Loss::UserWrites)) {
            let members = Arc::clone(members);
            glimpse_base::concurrency::spawn_blocking(move || members.record_divergence(raft_id))
                .await??;
            tracing::error!(remedy = WRITES_LOST_REMEDY, "{}", describe(&member.name));
        } else if member.has_diverged && !is_shared && status.leader != 0 {
            note.set(registry, true).await?;
        } else if loss == Some(Loss::Bookkeeping)
            && let found = member.start.as_ref().map(Rollback::permanent)
            && found > member.rollback
        {
            let members = Arc::clone(members);
            glimpse_base::concurrency::spawn_blocking(move || {
                members.record_rollback(raft_id, found)
            })
            .await??;
            tracing::error!(
                member.name,
                "the members were rolled back to different states; no user's write was lost, but this member must be \
                 replaced"
            );
        }
    }
    Ok(())
}
