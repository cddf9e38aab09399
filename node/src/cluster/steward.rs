//! Looks after the members: each node makes itself known to the registry and follows who the others are; the
//! leader makes the group what the registry says (`plan`).

use std::{sync::Arc, time::Duration};

use glimpse_registry::{
    Error, Registry,
    cluster::{Cluster as Known, FEATURES, Node},
};
use tokio::time::MissedTickBehavior;

use super::{
    Cluster,
    plan::{self, Next},
};

/// How often. No key: it reads one row, and a node that joins waits for it.
const INTERVAL: Duration = Duration::from_millis(200);

/// How often a node asks how far the others are where none of its clients does.
pub(crate) const FRESH: Duration = Duration::from_secs(1);

/// Runs for as long as it is polled.
pub(super) async fn run(cluster: Arc<Cluster>, registry: Registry) {
    let mut interval = tokio::time::interval(INTERVAL);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut told = None;
    loop {
        cluster.peers.follow(&cluster);
        interval.tick().await;
        let failed = step(&cluster, &registry).await.err();
        // Each cause once.
        if let Some(cause) = failed.as_ref().filter(|_| failed != told) {
            tracing::warn!(
                cause,
                "the members of the cluster cannot be looked after now"
            );
        }
        told = failed;
    }
}

/// Asks the group now and then how far it is, so that reads which may be old by more than that
/// (`api/staleness.rs`) need nobody. For as long as it is polled.
pub(super) async fn stay_fresh(registry: Registry) {
    let mut interval = tokio::time::interval(FRESH);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        interval.tick().await;
        // Without a majority there is nothing newer to know.
        let _ = registry.confirm().await;
    }
}

/// Takes over what the registry says of the members.
pub(super) async fn follow(cluster: &Cluster, registry: &Registry) -> Result<Known, String> {
    let known = registry.read_local().cluster();
    let known = known.map_err(|error| error.to_string())?;
    let (members, update) = (Arc::clone(&cluster.members), known.clone());
    let group = registry.status().members;
    let updated = tokio::task::spawn_blocking(move || members.update(&update, &group)).await;
    let updated = updated.map_err(|error| error.to_string())?;
    updated.map_err(|error| error.to_string())?;
    Ok(known)
}

/// One look.
pub(super) async fn step(cluster: &Arc<Cluster>, registry: &Registry) -> Result<(), String> {
    let known = follow(cluster, registry).await?;
    let myself = myself(cluster);
    tend(registry, &known, myself, cluster.config.timeout).await
}

/// What a node does for the members, once: makes itself known to the registry, and the group what the registry says
/// if it leads. `patience`: see [`plan::next`].
pub(crate) async fn tend(
    registry: &Registry,
    known: &Known,
    myself: Option<Node>,
    patience: Duration,
) -> Result<(), String> {
    let status = registry.status();
    let own = registry.node();
    if status.leader == 0 || !status.members.iter().any(|member| member.raft_id == own) {
        return Ok(());
    }
    if let Some(node) = myself.filter(|node| is_news(node, &known.nodes)) {
        match registry.put_node(node, false).await {
            Ok(()) | Err(Error::Unavailable(_)) => {}
            Err(error) => return Err(format!("this node cannot make itself known: {error}")),
        }
    }
    match plan::next(own, known, &status, patience) {
        Next::Nothing => Ok(()),
        Next::HandOver => {
            registry.hand_over(None, patience).await;
            Ok(())
        }
        Next::Change(change) => {
            tracing::info!(?change, "changing the members of the group");
            match registry.change_members(&change).await {
                Ok(()) | Err(Error::Unavailable(_)) => Ok(()),
                Err(error) => Err(error.to_string()),
            }
        }
    }
}

/// What the registry is to know of this node.
pub(crate) fn myself(cluster: &Cluster) -> Option<Node> {
    let own = cluster.members.get(cluster.members.own)?;
    Some(Node {
        raft_id: own.raft_id,
        name: own.name,
        address: own.address,
        disk: own.disk?,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        removed: false,
        features: FEATURES,
    })
}

/// Whether the registry does not know that of a node yet.
fn is_news(node: &Node, known: &[Node]) -> bool {
    let before = known.iter().find(|one| one.raft_id == node.raft_id);
    !before.is_some_and(|before| before.removed || before == node)
}
