//! Takes a node out of the cluster, for `glimpse cluster remove` and `glimpse cluster join --replace`. The write takes
//! effect only if no other node has left since the checks began. Otherwise the checks are repeated.

use anyhow::{Result, bail};
use glimpse_registry::{Registry, cluster::Node};

use crate::{Cluster, founders, handler::PeerHandler, membership_controller};

/// How often a command checks again because other nodes have left.
const MAX_ATTEMPTS: usize = 8;

const KEEPS_CHANGING: &str = "other nodes are being removed or replaced: try again";

/// Removes `node`. Unless `may_lose_data` is set, fails if it has the only copy of an image.
pub(crate) async fn remove_member(
    cluster: &Cluster,
    registry: &Registry,
    handler: &dyn PeerHandler,
    node: &Node,
    may_lose_data: bool,
) -> Result<()> {
    let name = &node.name;
    for _ in 0..MAX_ATTEMPTS {
        registry.confirm().await?;
        let checked =
            founders::list_nodes_including_unregistered_founders(&cluster.members, registry)?;
        if checked.live().all(|one| one.raft_id != node.raft_id) {
            bail!("node {name:?} has just been removed or replaced");
        }
        if checked.live().count() == 1 {
            bail!("the last node of a cluster cannot be removed");
        }

        if !may_lose_data {
            // A removed node may still be running, but its copies must not count.
            if checked.live().all(|one| one.raft_id != registry.node()) {
                bail!("this node was removed from the cluster: run the command on a member");
            }
            membership_controller::sync_members_from_registry(cluster, registry).await?;
            let found = handler.sole_data(name).await;
            if registry.read_local().cluster()?.removed_count() != checked.removed_count() {
                continue;
            }
            if let Some(images) = found.map_err(anyhow::Error::msg)? {
                bail!(
                    "only {name} has the data of {images}: drain it first (`glimpse cluster drain {name}`), or pass \
                     --lose-data"
                );
            }
        }

        founders::register_absent_founder(registry, node).await?;
        if registry
            .remove_node_if_unchanged(&checked, node.raft_id)
            .await?
        {
            return Ok(());
        }
    }
    bail!(KEEPS_CHANGING)
}

/// Registers `new` in place of `old`, and never in place of another node that has taken the name since.
pub(crate) async fn replace_member(registry: &Registry, old: &Node, new: Node) -> Result<()> {
    founders::register_absent_founder(registry, old).await?;
    for _ in 0..MAX_ATTEMPTS {
        let checked = registry.read().await?.cluster()?;
        if checked.live().all(|one| one.raft_id != old.raft_id) {
            bail!("node {:?} has just been removed or replaced", old.name);
        }
        if registry
            .replace_node_if_unchanged(&checked, new.clone())
            .await?
        {
            return Ok(());
        }
    }
    bail!(KEEPS_CHANGING)
}
