//! The membership controller. On every node, it registers the node in the registry and keeps the local member list up
//! to date. On the leader, it also changes the Raft group to match the registry (see `plan`).

use std::{sync::Arc, time::Duration};

use anyhow::Result;
use glimpse_base::{build, formats::FEATURES};
use glimpse_registry::{
    Error, Registry,
    cluster::{Cluster as Known, Node},
};
use tokio::time::MissedTickBehavior;

use crate::{
    Cluster, divergence,
    leader_log::LeaderLog,
    plan::{self, MembershipStep},
    rejoining, rollback,
};

/// How often the controller checks the membership. A check reads only one row, and a joining node has to wait for the
/// next one.
const INTERVAL: Duration = Duration::from_millis(200);

/// How often a node confirms that its registry is up to date, even if no client request makes it do so.
pub const FRESHNESS_INTERVAL: Duration = Duration::from_secs(1);

/// Runs the membership controller for as long as the future is polled.
pub(crate) async fn run_membership_controller(cluster: Arc<Cluster>, registry: Registry) {
    let mut interval = tokio::time::interval(INTERVAL);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last_error = None;
    let mut leader_log = LeaderLog::new();
    loop {
        cluster.peers.sync_queues_with_members(&cluster);
        let mut members = Vec::from_iter(cluster.members.all().iter().map(|member| member.raft_id));
        members.retain(|raft_id| cluster.members.is_accepted(*raft_id));
        cluster.pools.retain_members(&members);
        cluster.unresponsive.retain_members(&members);
        interval.tick().await;
        leader_log.log_leader_change(&cluster);
        let result = reconcile_membership(&cluster, &registry).await;
        let failed = result.err().map(|error| error.to_string());
        // Log only when the error changes.
        if let Some(cause) = failed.as_ref()
            && failed != last_error
        {
            tracing::warn!(cause, "cannot update the cluster membership now");
        }
        last_error = failed;
    }
}

/// Periodically confirms with the Raft group that the local registry is up to date. API reads that tolerate more
/// staleness than `FRESHNESS_INTERVAL` then need no other node. Runs for as long as the future is polled.
pub(crate) async fn confirm_registry_freshness_loop(registry: Registry) {
    let mut interval = tokio::time::interval(FRESHNESS_INTERVAL);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        interval.tick().await;
        // Ignore failures: without a quorum, there are no newer writes to learn about.
        let _ = registry.confirm().await;
    }
}

/// Updates the local member list from the registry, and returns the registry's list.
pub(crate) async fn sync_members_from_registry(
    cluster: &Cluster,
    registry: &Registry,
) -> Result<Known> {
    let known = registry.read_local().cluster()?;
    // The keys come first, because a node is called as soon as it is in the member list.
    if let Some(keys) = cluster.node_keys() {
        keys.sync_from_registry(&registry.read_local())?;
    }
    let members = Arc::clone(&cluster.members);
    let update = known.clone();
    let group = registry.status().members;
    glimpse_base::concurrency::spawn_blocking(move || members.sync_from_registry(&update, &group))
        .await??;
    Ok(known)
}

/// Updates the local member list once, registers this node if needed and, on the leader, adjusts the Raft group.
pub(crate) async fn reconcile_membership(
    cluster: &Arc<Cluster>,
    registry: &Registry,
) -> Result<()> {
    let known = sync_members_from_registry(cluster, registry).await?;
    // Publish the key before this node registers, so that the others can reach it as soon as they count on it.
    if let Some(keys) = cluster.node_keys() {
        keys.publish(registry).await?;
    }
    let diverged = divergence::share_findings(&cluster.members, registry).await;
    let rolled_back = rollback::share_findings(&cluster.members, registry).await;
    let myself = own_record(cluster);
    rejoining::replace_former_member(cluster, registry, &known).await?;
    let reconciled = reconcile(registry, &known, myself, cluster.config.timeout).await;
    reconciled
        .map_err(anyhow::Error::msg)
        .and(diverged)
        .and(rolled_back)
}

/// Registers this node if its record is missing or outdated. On the leader, also takes one step towards making the Raft
/// group match the registry. A peer that has been silent for longer than `timeout` counts as down.
pub async fn reconcile(
    registry: &Registry,
    known: &Known,
    myself: Option<Node>,
    timeout: Duration,
) -> Result<(), String> {
    let status = registry.status();
    let own = registry.node();
    if status.leader == 0 || !status.members.iter().any(|member| member.raft_id == own) {
        return Ok(());
    }

    if let Some(node) = myself.filter(|node| is_node_record_outdated(node, &known.nodes)) {
        match registry.put_node(node, false).await {
            Ok(()) | Err(Error::Unavailable(_)) => {}
            Err(error) => return Err(format!("this node cannot register itself: {error}")),
        }
    }

    match plan::next_membership_step(own, known, &status, timeout) {
        MembershipStep::Nothing => Ok(()),
        MembershipStep::TransferLeadership => {
            registry.hand_over(None, timeout).await;
            Ok(())
        }
        MembershipStep::Change(change) => {
            let names = |ids: &[u64]| {
                let nodes = known
                    .nodes
                    .iter()
                    .filter(|node| ids.contains(&node.raft_id));
                Vec::from_iter(nodes.map(|node| node.name.as_str())).join(", ")
            };
            tracing::info!(
                ?change,
                voters = names(&change.voters),
                learners = names(&change.learners),
                removed = names(&change.removed),
                "changing the cluster membership"
            );
            match registry.change_members(&change).await {
                Ok(()) | Err(Error::Unavailable(_)) => Ok(()),
                Err(error) => Err(error.to_string()),
            }
        }
    }
}

/// Returns the record that the registry should have for this node.
pub fn own_record(cluster: &Cluster) -> Option<Node> {
    let own = cluster.members.get(cluster.members.own_id)?;
    Some(Node {
        raft_id: own.raft_id,
        name: own.name,
        address: own.address,
        disk: own.disk?,
        version: build::join_version_and_commit(build::VERSION, build::commit()),
        removed: false,
        features: FEATURES,
    })
}

/// Returns true if the registry's record of `node` is missing or outdated. A removed node is never registered again.
fn is_node_record_outdated(node: &Node, known: &[Node]) -> bool {
    let before = known.iter().find(|one| one.raft_id == node.raft_id);
    !before.is_some_and(|before| before.removed || before == node)
}
