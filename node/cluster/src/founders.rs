//! Handles the founding nodes of a cluster, which are listed in `cluster.bootstrap`. They are Raft members before the
//! registry knows them, because each registers itself only once it is running. A founding node that never started can
//! still be listed, removed and replaced.
//!
//! Each founding node proposes a cluster id by putting it in the random marker that identifies its data directory. The
//! registry lists nodes in the order in which they registered, and all members adopt the first node's proposal.

use glimpse_base::formats::FEATURES;
use glimpse_registry::{
    Error, Registry,
    cluster::{Cluster as Known, Node},
    outcome::Rejection,
};

use crate::members::{Member, Members};

const PROPOSAL_PREFIX: &str = "founder-";

/// Returns a random marker that identifies a founding node's data directory and doubles as its proposed cluster id.
pub(crate) fn generate_founder_disk_id() -> String {
    format!("{PROPOSAL_PREFIX}{}", uuid::Uuid::new_v4())
}

/// Returns the cluster id, or `None` while no node has registered. A cluster founded by release 8c8fe7e has no proposal
/// and keeps the id that is `derived` from `cluster.bootstrap`.
pub(crate) fn agreed_cluster_id(known: &Known, derived: &str) -> Option<String> {
    let proposal = known.nodes.first()?.disk.strip_prefix(PROPOSAL_PREFIX);
    Some(proposal.unwrap_or(derived).to_owned())
}

/// Returns all nodes: those in the registry, plus founding nodes that have not registered yet.
pub(crate) fn list_nodes_including_unregistered_founders(
    members: &Members,
    registry: &Registry,
) -> Result<Known, Error> {
    let mut known = registry.read_local().cluster()?;
    for peer in registry.status().members.iter() {
        let is_known = known.nodes.iter().any(|node| node.raft_id == peer.raft_id);
        if let Some(member) = members.get(peer.raft_id)
            && !is_known
        {
            known.nodes.push(unregistered_founder_record(member));
        }
    }
    Ok(known)
}

/// Builds a placeholder record for a founding node that has not registered.
fn unregistered_founder_record(member: Member) -> Node {
    Node {
        raft_id: member.raft_id,
        name: member.name,
        address: member.address,
        disk: String::new(),
        version: String::new(),
        removed: false,
        // Use this binary's feature level. The level that the cluster requires rises when the first node registers, so
        // it could be too low by the time this record is written.
        features: FEATURES,
    }
}

/// Registers a founding node that has not registered itself. A node must be in the registry before it can be removed.
pub(crate) async fn register_absent_founder(registry: &Registry, node: &Node) -> Result<(), Error> {
    if !node.disk.is_empty() {
        return Ok(());
    }
    match registry.put_node(node.clone(), false).await {
        // The node has registered itself in the meantime, so the placeholder record is no longer needed.
        Err(Error::Rejected(Rejection::NodeHasOtherDisk)) => Ok(()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Duration};

    use glimpse_base::clock::SystemClock;
    use glimpse_registry::testing;

    use super::*;

    #[test]
    fn first_registered_founder_determines_cluster_id() {
        let id = |marks: &[&str]| {
            let node = |mark: &&str| Node {
                disk: (*mark).to_owned(),
                ..unregistered_founder_record(Member::new(7, "any", "a:1"))
            };
            let nodes = marks.iter().map(node).collect();
            agreed_cluster_id(
                &Known {
                    nodes,
                    ..Known::default()
                },
                "derived",
            )
        };
        assert_eq!(id(&[]), None);
        assert_eq!(id(&["founder-a", "founder-b"]).unwrap(), "a");
        assert_eq!(id(&["a", "founder-b"]).unwrap(), "derived");
    }

    #[tokio::test]
    async fn absent_founder_can_be_registered_later() {
        let dir = tempfile::tempdir().unwrap();
        let config =
            testing::single_node_config(dir.path().join("registry"), Duration::from_secs(300), 1);
        let registry = &Registry::open(config, Arc::new(SystemClock::default())).unwrap();
        let absent = unregistered_founder_record(Member::new(7, "away", "a:1"));
        let present = Node {
            disk: "its own".to_owned(),
            features: FEATURES,
            ..unregistered_founder_record(Member::new(8, "came", "b:1"))
        };
        registry.put_node(present, false).await.unwrap();
        register_absent_founder(registry, &absent).await.unwrap();
        registry.remove_node(absent.raft_id).await.unwrap();
    }
}
