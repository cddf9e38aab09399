//! Applies the commands that change cluster membership, singleton task leases and internal key-value records.

use glimpse_base::Timestamp;

use super::{Change, CommandContext, Decision, StateView};
use crate::{
    cluster::{Cluster, ClusterCommand, Duty, Node},
    outcome::{Outcome, Rejection},
};

impl<V: StateView> CommandContext<'_, V> {
    pub(super) fn apply_cluster_command(&mut self, command: &ClusterCommand) -> Decision {
        let before = self.view.cluster()?;
        let mut cluster = before.clone();
        match command {
            ClusterCommand::PutNode { node, replaces } => {
                add_or_update_cluster_node(&mut cluster, node, *replaces)?
            }
            ClusterCommand::RemoveNode { raft_id } => {
                let mut live = cluster.nodes.iter_mut().filter(|node| !node.removed);
                let node = live.find(|node| node.raft_id == *raft_id);
                node.ok_or(Rejection::NodeNotFound)?.removed = true;
            }
            ClusterCommand::TakeDuty { duty, stood_still } => {
                acquire_lease(&mut cluster.duties, duty, *stood_still)?;
            }
            ClusterCommand::LeaveDuty { name, incarnation } => cluster
                .duties
                .retain(|duty| (&duty.name, duty.incarnation) != (name, *incarnation)),
            ClusterCommand::PutNote { key, note } => {
                self.changes
                    .push(Change::PutNote(key.clone(), note.clone()));
            }
        }
        let known = cluster.live().map(|node| node.features).min();
        cluster.features = cluster.features.max(known.unwrap_or(0));
        if cluster != before {
            self.changes.push(Change::PutCluster(cluster));
        }
        Ok(Outcome::Done)
    }
}

pub(crate) fn add_or_update_cluster_node(
    cluster: &mut Cluster,
    node: &Node,
    replaces: bool,
) -> Result<(), Rejection> {
    if node.features < cluster.features {
        return Err(Rejection::NodeTooOld);
    }
    for known in &mut cluster.nodes {
        if known.raft_id == node.raft_id {
            if known.removed {
                return Err(Rejection::NodeRemoved);
            }
            if known.disk != node.disk {
                return Err(Rejection::NodeHasOtherDisk);
            }
        } else if known.name == node.name && !known.removed {
            if !replaces {
                return Err(Rejection::NodeNameTaken);
            }
            known.removed = true;
        }
    }
    let node = Node {
        removed: false,
        ..node.clone()
    };
    let nodes = &mut cluster.nodes;
    match nodes.iter_mut().find(|other| other.raft_id == node.raft_id) {
        Some(known) => *known = node,
        None => nodes.push(node),
    }
    Ok(())
}

fn acquire_lease(
    duties: &mut Vec<Duty>,
    duty: &Duty,
    stood_still: Option<Timestamp>,
) -> Result<(), Rejection> {
    match duties.iter_mut().find(|other| other.name == duty.name) {
        Some(held)
            if held.incarnation != duty.incarnation && stood_still != Some(held.lease_until) =>
        {
            return Err(Rejection::DutyHeld);
        }
        Some(held) => *held = duty.clone(),
        None => duties.push(duty.clone()),
    }
    Ok(())
}
