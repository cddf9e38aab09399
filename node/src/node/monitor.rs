//! Records the node's faults, tells its peers whether it can serve, and gives up the leadership while it is degraded.

use std::{sync::Arc, time::Duration};

use backon::{BackoffBuilder as _, ExponentialBuilder};
use futures_util::future::{join, join5};
use glimpse_cluster::Cluster;
use glimpse_data::{plane::DataPlane, services::Services, stores::health::record_store_faults};
use glimpse_http::faults::FaultKind;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{cpu_limit::cpu_limit_percent, mirror_disk, missing_files};

/// The pause between updates.
const INTERVAL: Duration = Duration::from_secs(1);
/// A member of a cluster has a fault if it may use less of one CPU. Its load is not considered, because that falls as
/// soon as it leaves the load balancer.
const MIN_CPU_PERCENT: u64 = 20;
/// The number of updates in a row after which a link counts as poor, or as good again. When all links fill up, one is
/// noticed first.
const LINK_UPDATES: u32 = 8;
/// The pause after an attempt to hand over the leadership, during which writes have to wait.
const HAND_OVER_PAUSE: Duration = Duration::from_secs(10);
/// How long a degraded node keeps a leadership that came back to it. The time doubles with each return.
const FIRST_KEEP_TIME: Duration = Duration::from_secs(300);
const MAX_KEEP_TIME: Duration = Duration::from_secs(3600);
/// How long a fault that only takes a leader out of the load balancer must last before the leader hands over.
const MIN_FAULT_AGE: Duration = Duration::from_secs(5);

/// Watches the node until `stopping` is cancelled.
pub(super) async fn watch_node(services: Arc<Services>, stopping: CancellationToken) {
    let plane = &services.plane;
    let cluster = plane.cluster.as_deref();
    let all = join5(
        record_store_faults(Arc::clone(plane)),
        join(record_registry_faults(plane), record_host_faults(plane)),
        missing_files::watch(&services),
        report_ability_to_serve(&services, cluster),
        hand_over_while_degraded(plane, cluster),
    );
    stopping.run_until_cancelled(all).await;
    if let Some(cluster) = cluster {
        cluster.set_can_serve(false);
    }
}

async fn record_registry_faults(plane: &DataPlane) {
    if plane.config.registry.is_database() {
        return mirror_disk::watch(plane).await;
    }
    loop {
        let cause = plane
            .registry
            .impairment()
            .map(|impairment| impairment.to_string());
        plane.faults().set(FaultKind::Registry, "", cause);
        sleep(INTERVAL).await;
    }
}

async fn record_host_faults(plane: &DataPlane) {
    let Some(cluster) = &plane.cluster else {
        return;
    };
    let faults = plane.faults();
    let mut was_poor = false;
    let mut equal_updates: u32 = 0;
    loop {
        let limit = cpu_limit_percent().filter(|limit| *limit < MIN_CPU_PERCENT);
        let cause = limit.map(|limit| format!("the process is limited to {limit} % of one CPU"));
        faults.set(FaultKind::Cpu, "", cause);

        // A process that waits for its share of the CPU answers late on any link.
        let is_poor = limit.is_none() && cluster.has_poor_link();
        if is_poor != was_poor {
            (was_poor, equal_updates) = (is_poor, 0);
        }
        equal_updates = equal_updates.saturating_add(1);
        if equal_updates >= LINK_UPDATES {
            let cause = is_poor.then(|| "the network link loses or delays packets".to_owned());
            faults.set(FaultKind::Network, "", cause);
        }
        sleep(INTERVAL).await;
    }
}

async fn report_ability_to_serve(services: &Services, cluster: Option<&Cluster>) {
    let Some(cluster) = cluster else { return };
    loop {
        let mut check = Box::pin(glimpse_api::can_serve(services));
        if let Ok(can_serve) = timeout(cluster.request_timeout(), &mut check).await {
            cluster.set_can_serve(can_serve);
        } else {
            // A marker file is on a share that hangs. Another check would leave another thread stuck.
            cluster.set_can_serve(false);
            check.await;
        }
        sleep(INTERVAL).await;
    }
}

/// Every request on every member waits for the leader, so a slow leader delays them all. A leader that has left the
/// load balancer makes each of them cross the network once more.
fn should_hand_over(cluster: &Cluster, raft_id: u64) -> bool {
    let lasting = cluster.faults().older_than(MIN_FAULT_AGE);
    // Raft itself hands over for a fault of the registry.
    let has_left = cluster
        .disabling_faults()
        .iter()
        .any(|fault| fault.kind != FaultKind::Registry && lasting.contains(fault));
    has_left || cluster.is_member_slow(raft_id)
}

/// A member that is short of CPU time looks healthy until it leads, and then hands the leadership back. So a node hands
/// over once for a fault, and repeats that only after a long time.
async fn hand_over_while_degraded(plane: &DataPlane, cluster: Option<&Cluster>) {
    let Some(cluster) = cluster else { return };
    let registry = &plane.registry;
    let backoff = ExponentialBuilder::new()
        .with_min_delay(FIRST_KEEP_TIME)
        .with_max_delay(MAX_KEEP_TIME)
        .without_max_times();
    let mut keep_times = backoff.build();
    let mut keep_until = Instant::now();
    let mut has_logged = false;
    loop {
        sleep(INTERVAL).await;
        let faults = cluster.faults().list();
        if !faults.iter().any(|fault| fault.kind.affects_clients()) {
            (keep_times, keep_until) = (backoff.build(), Instant::now());
        }
        let status = registry.status();
        if !status.leads || !should_hand_over(cluster, registry.node()) {
            continue;
        }
        if Instant::now() < keep_until {
            if !std::mem::replace(&mut has_logged, true) {
                tracing::warn!(
                    "the leadership came back to this degraded node, which keeps it for now"
                );
            }
            continue;
        }

        let successor = status
            .members
            .iter()
            .find(|member| member.votes && cluster.is_peer_faultless(member.raft_id));
        if let Some(successor) = successor.map(|member| member.raft_id) {
            tracing::warn!(
                peer.id = successor,
                "this node is degraded; handing over the leadership"
            );
            if registry
                .hand_over(Some(successor), registry.election())
                .await
            {
                keep_until = Instant::now() + keep_times.next().unwrap_or(MAX_KEEP_TIME);
                has_logged = false;
            }
            sleep(HAND_OVER_PAUSE).await;
        }
    }
}
