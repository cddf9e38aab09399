//! The replicated description of a cluster: its nodes, its feature level, and the leases on singleton tasks (work that
//! only one node may do at a time).

use glimpse_base::Timestamp;
pub use glimpse_base::formats::FEATURES;
use serde::{Deserialize, Serialize};

use crate::{
    Registry, Result, View,
    note::{Flag, Note},
};

/// The feature level of version 0.3.0. Nodes refuse a peer below it, so its commands need no check, even while the
/// stored [`Cluster::features`] is still lower.
pub const MIN_FEATURES: u32 = 8;

/// The prefix of the internal records about members that have committed writes which the cluster has lost.
pub(crate) const DIVERGED: &str = "diverged/";

/// Returns the internal record which says that a member has committed writes that the cluster has lost. The registry's
/// auditor deletes it once that node is removed and the loss is confirmed.
pub fn diverged_note(raft_id: u64) -> Note<Flag> {
    Note::new(format!("{DIVERGED}{raft_id}"))
}

/// Returns the internal record which says that an operator has confirmed the loss. It is separate from
/// [`diverged_note`] and outlasts it, because a member whose state lags behind may write that record again.
pub(crate) fn confirmed_loss_note(raft_id: u64) -> Note<Flag> {
    Note::new(format!("{DIVERGED}{raft_id}/confirmed"))
}

/// Returns the Raft ids of the diverged nodes whose lost writes no operator has confirmed. Those writes may have
/// restricted access to an image, so only admins are served while there is such a node.
pub fn unconfirmed_losses(view: &View) -> Result<Vec<u64>> {
    let mut found = Vec::new();
    for (rest, _) in view.notes_under(DIVERGED, usize::MAX)? {
        if let Ok(raft_id) = rest.parse::<u64>()
            && !confirmed_loss_note(raft_id).exists(view)?
        {
            found.push(raft_id);
        }
    }
    Ok(found)
}

/// Confirms the [`unconfirmed_losses`], and returns true if there were any.
pub async fn confirm_losses(registry: &Registry) -> Result<bool> {
    let nodes = unconfirmed_losses(&registry.read().await?)?;
    for &raft_id in &nodes {
        confirmed_loss_note(raft_id).set(registry, true).await?;
    }
    Ok(!nodes.is_empty())
}

/// A current or former node of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// The node's id in the Raft group. The id of a removed node is never reused.
    pub raft_id: u64,
    /// The node's `node.name`. It is unique among the nodes that have not been removed.
    pub name: String,
    /// The address at which peers reach the node, as `host:port`.
    pub address: String,
    /// Identifies the node's data directory. A node with a different directory counts as a different node, because it
    /// lacks the log entries that this node acknowledged.
    pub disk: String,
    /// The software version that the node runs.
    pub version: String,
    /// True if the node was removed. It cannot rejoin.
    pub removed: bool,
    /// The [`FEATURES`] level of the node's software.
    pub features: u32,
}

/// The lease on a singleton task: work that only one node may do at a time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Duty {
    /// The name of the singleton task.
    pub name: String,
    /// Raft id of the node that holds the lease.
    pub node: u64,
    /// Identifies the process that holds the lease.
    pub incarnation: u128,
    /// When the lease expires, in state machine time: the latest time that any command has carried. Renewals change it.
    pub lease_until: Timestamp,
}

/// The registry's description of its cluster. It is empty on a standalone node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    /// All nodes, including removed ones.
    pub nodes: Vec<Node>,
    /// The latest lease on each singleton task.
    pub duties: Vec<Duty>,
    /// The feature level that every node supports. It never decreases: a node with a lower level is rejected.
    pub features: u32,
}

impl Cluster {
    /// Iterates over the nodes that are members or are joining.
    pub fn live(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| !node.removed)
    }

    /// Returns true if the node has left the cluster, and a member has its name.
    pub fn is_replaced(&self, raft_id: u64) -> bool {
        let node = self.nodes.iter().find(|node| node.raft_id == raft_id);
        node.is_some_and(|old| old.removed && self.live().any(|new| new.name == old.name))
    }
}

/// A change to the cluster description.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClusterCommand {
    /// Registers a node or updates its details.
    PutNode {
        /// The node's current details.
        node: Node,
        /// Whether the node may replace another node with the same name, which is then removed.
        replaces: bool,
    },
    /// Removes a node from the cluster.
    RemoveNode {
        /// Raft id of the node to remove.
        raft_id: u64,
    },
    /// Acquires the lease on a singleton task that has no holder, or renews it.
    TakeDuty {
        /// The requested lease. Its expiry time must differ from the earlier ones of this task.
        duty: Duty,
        /// To take over another process's lease: its expiry time, which the proposer saw stay unchanged for a full
        /// lease period. The takeover succeeds if the lease still has this expiry time. No clock is consulted, because
        /// a clock jump would expire every lease.
        stood_still: Option<Timestamp>,
    },
    /// Releases the lease on a singleton task.
    LeaveDuty {
        /// The name of the singleton task.
        name: String,
        /// The process that holds the lease.
        incarnation: u128,
    },
    /// Stores an internal key-value record, in which a worker keeps its state. The registry does not interpret a
    /// worker's records.
    PutNote {
        /// The record's key.
        key: String,
        /// The new value, or `None` to remove the record.
        note: Option<String>,
    },
}
