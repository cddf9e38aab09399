//! `GET /usage/{incarnation}-{version}` on the peer port: a node's free space, and the uses that it has learned of
//! since the caller last asked.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::join_all;
use glimpse_base::concurrency::spawn_blocking;
use glimpse_cluster::{Cluster, Peer};
use glimpse_store::Capacity;
use serde::{Deserialize, Serialize};
use tokio::{sync::Semaphore, time::timeout};

use super::last_use::{UseList, UseTracker};
use crate::{
    peers::reports::fetch_report_with_timeout,
    plane::DataPlane,
    stores::{capacity::measure_store_capacity, named::NamedStore},
};

/// Timeout for querying the free space of the local disks or of a remote store.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(1);

/// Allows one measurement at a time, so that a hung disk blocks only one thread.
static MEASURING: Semaphore = Semaphore::const_new(1);

/// A process's incarnation, and a version of its table of uses.
pub(super) type Cursor = (u128, u64);

/// The capacities of the stores that one node could measure, by name.
pub(super) type Capacities = BTreeMap<String, Capacity>;

#[derive(Serialize, Deserialize)]
pub(crate) struct PeerUsage {
    cursor: Cursor,
    uses: UseList,
    stores: Capacities,
}

/// Builds the response to a peer. A cursor of another process gets all uses.
pub(crate) async fn build_usage_reply_for_peer(plane: &Arc<DataPlane>, cursor: &str) -> PeerUsage {
    let stores = measure_store_capacities(plane).await;
    let incarnation = plane.registry.incarnation();
    let version = cursor.strip_prefix(&format!("{incarnation}-"));
    let version = version.and_then(|text| text.parse().ok()).unwrap_or(0);
    let tracker = &plane.data.last_use;
    // The version is read first, so that a concurrent use is sent twice rather than never.
    let cursor = (incarnation, tracker.version());
    PeerUsage {
        cursor,
        uses: tracker.changes_after(version),
        stores,
    }
}

/// Merges the uses of all peers. Returns their capacities by node name, with `None` for a peer that gave no report.
pub(super) async fn merge_usage_from_all_peers(
    plane: &DataPlane,
) -> BTreeMap<String, Option<Capacities>> {
    let Some(cluster) = &plane.cluster else {
        return BTreeMap::new();
    };
    let tracker = &plane.data.last_use;
    let peers = cluster.others(None).into_iter();
    BTreeMap::from_iter(
        join_all(peers.map(|peer| fetch_and_merge_peer_usage(tracker, cluster, peer))).await,
    )
}

async fn fetch_and_merge_peer_usage(
    tracker: &UseTracker,
    cluster: &Arc<Cluster>,
    peer: Peer,
) -> (String, Option<Capacities>) {
    let raft_id = peer.raft_id;
    let cursor = tracker.cursors.lock().get(&raft_id).copied();
    let (incarnation, version) = cursor.unwrap_or_default();
    let path = format!("/usage/{incarnation}-{version}");
    let (name, report) = fetch_report_with_timeout::<PeerUsage>(cluster, peer, &path).await;
    if let Ok(report) = &report {
        tracker.merge(&report.uses);
        tracker.cursors.lock().insert(raft_id, report.cursor);
    }
    (name, report.ok().map(|report| report.stores))
}

/// Asks the stores' servers for their capacities, which are the same for all nodes.
pub(super) async fn fetch_server_capacities(plane: &DataPlane) -> Capacities {
    let requests = Vec::from_iter(plane.stores.by_name.values().map(fetch_server_capacity));
    join_all(requests).await.into_iter().flatten().collect()
}

async fn fetch_server_capacity(named: &NamedStore) -> Option<(String, Capacity)> {
    named.health.check().ok()?;
    let capacity = timeout(MEASURE_TIMEOUT, named.store.capacity())
        .await
        .ok()??;
    Some((named.name.clone(), capacity))
}

/// Returns how many bytes this node can still write to a store, if that can be found out quickly.
pub async fn free_space(plane: &Arc<DataPlane>, named: &NamedStore) -> Option<u64> {
    if named.store.projects().is_some() {
        // Each project's account has its own quota.
        return None;
    }
    let capacity = if named.store.capabilities().one_server {
        fetch_server_capacity(named).await?.1
    } else {
        measure_store_capacities(plane).await.remove(&named.name)?
    };
    Some(capacity.free)
}

/// Measures this node's file stores. Returns nothing if a disk hangs.
pub(super) async fn measure_store_capacities(plane: &Arc<DataPlane>) -> Capacities {
    let plane = Arc::clone(plane);
    let measure = async move {
        let permit = MEASURING.acquire().await;
        let task = spawn_blocking(move || {
            let _permit = permit;
            let stores = plane.config.stores.iter();
            let measured = stores.filter_map(|store| {
                Some((store.name.clone(), measure_store_capacity(&plane, store)?))
            });
            Capacities::from_iter(measured)
        });
        task.await.unwrap_or_default()
    };
    timeout(MEASURE_TIMEOUT, measure).await.unwrap_or_default()
}
