//! The first nodes are members before the registry knows them, since each makes itself known once it is there. One
//! that never came can be seen, removed and replaced all the same.
//!
//! Each first node proposes a random cluster id in the mark of its data directory. The registry lists nodes in the order in
//! which they made themselves known, so all members take the proposal of the first node in that list.

use glimpse_registry::{
    Error, Registry,
    cluster::{Cluster as Known, FEATURES, Node},
    outcome::Rejection,
};

use super::members::{Member, Members};

const PROPOSAL_PREFIX: &str = "founder-";

/// Returns a mark for a new data directory that proposes a cluster id.
pub(super) fn new_mark() -> String {
    format!("{PROPOSAL_PREFIX}{}", uuid::Uuid::new_v4())
}

/// Returns the id of the cluster, or `None` while the registry knows no node. A cluster that release 8c8fe7e founded has no
/// proposal, and keeps the id that is `derived` from `cluster.bootstrap`.
pub(super) fn agreed_id(known: &Known, derived: &str) -> Option<String> {
    let proposal = known.nodes.first()?.disk.strip_prefix(PROPOSAL_PREFIX);
    Some(proposal.unwrap_or(derived).to_owned())
}

/// All nodes: those that the registry knows, and the first ones that have not come yet.
pub(super) fn with_absent(members: &Members, registry: &Registry) -> Result<Known, Error> {
    let mut known = registry.read_local().cluster()?;
    for peer in registry.status().members.iter() {
        let is_known = known.nodes.iter().any(|node| node.raft_id == peer.raft_id);
        if let Some(member) = members.get(peer.raft_id).filter(|_| !is_known) {
            known.nodes.push(absent(member));
        }
    }
    Ok(known)
}

/// What stands for a first node that has said nothing of itself.
fn absent(member: Member) -> Node {
    Node {
        raft_id: member.raft_id,
        name: member.name,
        address: member.address,
        disk: String::new(),
        version: String::new(),
        removed: false,
        // Not what the cluster needs at this moment: that rises when the first node makes itself known.
        features: FEATURES,
    }
}

/// Makes one that has not come yet known, as it must be before it is removed.
pub(super) async fn make_known(registry: &Registry, node: &Node) -> Result<(), Error> {
    if !node.disk.is_empty() {
        return Ok(());
    }
    match registry.put_node(node.clone(), false).await {
        // It has come meanwhile.
        Err(Error::Rejected(Rejection::NodeHasOtherDisk)) => Ok(()),
        noted => noted,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::tests::rig::Rig;

    #[test]
    fn the_first_known_node_gives_the_id_unless_an_earlier_release_founded_the_cluster() {
        let id = |marks: &[&str]| {
            let node = |mark: &&str| Node {
                disk: (*mark).to_owned(),
                ..absent(Member::new(7, "any", "a:1"))
            };
            let nodes = marks.iter().map(node).collect();
            agreed_id(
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
    async fn one_that_is_absent_can_be_made_known_after_another_has_come() {
        let rig = Rig::new();
        let registry = &rig.app.registry;
        let away = absent(Member::new(7, "away", "a:1"));
        let came = Node {
            disk: "its own".to_owned(),
            features: FEATURES,
            ..absent(Member::new(8, "came", "b:1"))
        };
        registry.put_node(came, false).await.unwrap();
        make_known(registry, &away).await.unwrap();
        registry.remove_node(away.raft_id).await.unwrap();
    }
}
