//! Removes and replaces nodes on the condition that no other node has left since the caller's checks.
//!
//! The condition is in the command's ID, whose sequence number is the number of nodes that had left. Two commands that
//! rely on the same membership thus have the same ID, and the state machine applies only the first. Every release
//! deduplicates commands in this way, so the condition needs no feature level.

use glimpse_base::Timestamp;
use glimpse_model::image::Bounds;
use glimpse_replication::{Fault, Unavailable, planted::is_planted};

use super::Registry;
use crate::{
    Result,
    cluster::{Cluster, ClusterCommand, Node},
    command::{Command, CommandId, Envelope},
    machine::{StateView, add_or_update_cluster_node},
    outcome::Rejection,
};

/// The values of [`CommandId::client`] that conditional commands use, in this order. A rejected command uses up its ID
/// without changing the membership, and all later ones then go on to the next.
const CLIENTS: std::ops::Range<u128> = FIRST_CLIENT..FIRST_CLIENT + 16;
const FIRST_CLIENT: u128 = u128::from_be_bytes(*b"glimpse-members\0");

impl Cluster {
    /// Returns the number of nodes that were removed or replaced. It never decreases.
    pub fn removed_count(&self) -> u64 {
        self.nodes.iter().filter(|node| node.removed).count() as u64
    }
}

/// Returns true if `id` belongs to a conditional command whose condition no longer holds. This is for a database,
/// which keeps no history of IDs.
pub(crate) fn is_outdated(id: CommandId, view: &impl StateView) -> Result<bool, Fault> {
    Ok(CLIENTS.contains(&id.client) && view.cluster()?.removed_count() != id.sequence)
}

impl Registry {
    /// Removes a node. Returns false and does nothing if another node has left since `checked` was read.
    pub async fn remove_node_if_unchanged(&self, checked: &Cluster, raft_id: u64) -> Result<bool> {
        if is_planted("a node is removed whatever the membership") {
            return self.remove_node(raft_id).await.map(|()| true);
        }
        let current = self.read().await?.cluster()?;
        if current.nodes.iter().all(|node| node.raft_id != raft_id) {
            return Err(Rejection::NodeNotFound.into());
        }
        if current.live().all(|node| node.raft_id != raft_id) {
            return Ok(true);
        }
        let command = ClusterCommand::RemoveNode { raft_id };
        let after = self.propose_if_unchanged(checked, command).await?;
        Ok(after.live().all(|node| node.raft_id != raft_id))
    }

    /// Registers `node` in place of the member with its name. Returns false and does nothing if any node has left since
    /// `checked` was read.
    pub async fn replace_node_if_unchanged(&self, checked: &Cluster, node: Node) -> Result<bool> {
        if checked.live().all(|old| old.name != node.name) {
            return Err(Rejection::NodeNotFound.into());
        }
        self.confirm().await?;
        let command = ClusterCommand::PutNode {
            node: node.clone(),
            replaces: true,
        };
        let after = self.propose_if_unchanged(checked, command).await?;
        Ok(after.nodes.contains(&node))
    }

    /// Proposes `command` until it or another command has removed a node, and returns the cluster after that. Only the
    /// cluster shows which one it was, because a duplicate gets the outcome of the first command.
    async fn propose_if_unchanged(
        &self,
        checked: &Cluster,
        command: ClusterCommand,
    ) -> Result<Cluster> {
        let sequence = checked.removed_count();
        let mut clients = CLIENTS;
        loop {
            let mut current = self.read_local().cluster()?;
            if current.removed_count() != sequence {
                return Ok(current);
            }

            // Do not use up an ID with a command that would be rejected.
            if let Some(reason) = self.closed() {
                return Err(Unavailable::Backend(reason).into());
            }
            if let ClusterCommand::PutNode { node, replaces } = &command {
                add_or_update_cluster_node(&mut current, node, *replaces)?;
            }

            let client = clients.next().ok_or(Unavailable::Overloaded)?;
            let envelope = Envelope {
                id: CommandId { client, sequence },
                proposer: self.node(),
                // This leaves the registry's time as it is.
                time: Timestamp(0),
                command: Command::Cluster(command.clone()),
                bounds: Bounds::default(),
                only_at: None,
            };
            self.backend.apply(envelope).await?;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{path::Path, sync::Arc, time::Duration};

    use glimpse_replication::testing::HostClock;

    use super::*;
    use crate::{
        mirror::Draft,
        testing::{cluster_node, single_node_config},
    };

    async fn start_with_three_nodes(dir: &Path) -> (Registry, Cluster) {
        let config = single_node_config(dir.join("registry"), Duration::from_secs(300), 1);
        let registry = Registry::open(config, Arc::new(HostClock::default())).unwrap();
        for id in 1..=3 {
            registry.put_node(cluster_node(id), false).await.unwrap();
        }
        let cluster = registry.read_local().cluster().unwrap();
        (registry, cluster)
    }

    fn first_removal(raft_id: u64) -> Envelope {
        Envelope {
            id: CommandId {
                client: FIRST_CLIENT,
                sequence: 0,
            },
            proposer: 1,
            time: Timestamp(0),
            command: Command::Cluster(ClusterCommand::RemoveNode { raft_id }),
            bounds: Bounds::default(),
            only_at: None,
        }
    }

    #[tokio::test]
    async fn only_one_of_two_simultaneous_removals_is_applied() {
        for follows_rejection in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let (registry, checked) = start_with_three_nodes(dir.path()).await;
            if follows_rejection {
                registry.backend.apply(first_removal(9)).await.unwrap();
            }
            let (second, third) = tokio::join!(
                registry.remove_node_if_unchanged(&checked, 2),
                registry.remove_node_if_unchanged(&checked, 3),
            );
            assert_ne!(second.unwrap(), third.unwrap());

            let checked = registry.read_local().cluster().unwrap();
            assert_eq!(checked.removed_count(), 1);
            assert!(
                registry
                    .remove_node_if_unchanged(&checked, 1)
                    .await
                    .unwrap()
            );
        }
    }

    #[tokio::test]
    async fn only_one_of_two_simultaneous_replacements_is_applied() {
        let dir = tempfile::tempdir().unwrap();
        let (registry, checked) = start_with_three_nodes(dir.path()).await;
        let replacement = |raft_id| Node {
            raft_id,
            ..cluster_node(3)
        };
        let (first, second) = tokio::join!(
            registry.replace_node_if_unchanged(&checked, replacement(4)),
            registry.replace_node_if_unchanged(&checked, replacement(5)),
        );
        assert_ne!(first.unwrap(), second.unwrap());
        assert!(
            !registry
                .remove_node_if_unchanged(&checked, 2)
                .await
                .unwrap()
        );
        assert_eq!(registry.read_local().cluster().unwrap().removed_count(), 1);
    }

    #[tokio::test]
    async fn database_skips_an_outdated_removal() {
        let dir = tempfile::tempdir().unwrap();
        let (registry, _) = start_with_three_nodes(dir.path()).await;
        let mut draft = Draft::over(&registry.read_local()).unwrap();
        for id in [2, 3] {
            draft.decide(&first_removal(id)).unwrap();
            assert_eq!(draft.view().cluster().unwrap().removed_count(), 1);
        }
    }
}
