//! The periodic work of a simulated node: membership management and the removal of unused data. The decisions are made
//! by the production code.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use glimpse_base::ImageId;
use glimpse_cluster::membership_controller::reconcile;
use glimpse_data::upload::dead_upload::{self, DeadUpload};
use glimpse_registry::{Error, Registry, cluster::Node, outcome::Rejection};
use parking_lot::Mutex;

use super::{
    host::{LEASE, TIMEOUT},
    world::Shared,
};
use crate::{
    framework::singleton_lease::SingletonLease,
    reaper::decide::{self, Removal, UploadState},
};

/// Runs the membership controller.
pub(super) async fn run_membership_controller(registry: Registry, node: Node) {
    loop {
        tokio::time::sleep(Duration::from_millis(50)).await;
        let known = registry.read_local().cluster().unwrap();
        // Failures are retried in the next iteration.
        drop(reconcile(&registry, &known, Some(node.clone()), TIMEOUT).await);
    }
}

/// Asks the running nodes to admit `node` to the cluster, until one does.
pub(super) async fn join(shared: Arc<Shared>, node: Node, replaces: bool) {
    loop {
        tokio::time::sleep(Duration::from_millis(50)).await;
        // Skip the joining node, which can do nothing until it is admitted.
        let doors = shared.registries.lock().clone();
        for registry in doors.into_values().filter(|one| one.node() != node.raft_id) {
            match registry.put_node(node.clone(), replaces).await {
                // `NodeRemoved` means that the joining node has itself been replaced meanwhile.
                Ok(()) | Err(Error::Rejected(Rejection::NodeRemoved)) => return,
                Err(_) => {}
            }
        }
    }
}

/// Checks that only one node at a time performs a singleton task.
#[derive(Default)]
pub(super) struct SingletonChecker(Mutex<LeaseHistory>);

#[derive(Default)]
struct LeaseHistory {
    /// The logical time at which each node last acquired or renewed the lease.
    acquired_at: BTreeMap<u64, u64>,
    /// The node that acted last, and the logical time at which it did.
    last: (u64, u64),
    now: u64,
}

impl SingletonChecker {
    fn record_acquire(&self, node: u64) {
        let mut turns = self.0.lock();
        turns.now += 1;
        let now = turns.now;
        turns.acquired_at.insert(node, now);
    }

    /// Records an action by `node`. Panics if another node has acted since `node` last acquired or renewed the lease.
    fn record_action(&self, node: u64) {
        let mut turns = self.0.lock();
        turns.now += 1;
        let now = turns.now;
        let (other, at) = std::mem::replace(&mut turns.last, (node, now));
        let told = turns.acquired_at.get(&node).copied().unwrap_or(0);
        assert!(
            other == node || told > at,
            "nodes {node} and {other} both do what one may do"
        );
    }
}

/// Removes data that no record refers to, while this node holds the reaper's lease.
pub(super) async fn run_reaper(registry: Registry, shared: Arc<Shared>) {
    let mut duty = SingletonLease::new("reaper", Some(LEASE));
    loop {
        // Run slowly, so that work accumulates and what was read is stale by the time it is used.
        tokio::time::sleep(Duration::from_millis(300)).await;
        if !matches!(duty.acquire_or_renew(&registry).await, Ok(true)) {
            continue;
        }
        shared.reaper_checker.record_acquire(registry.node());
        let dead = dead_uploads(&registry, &shared);
        for dead in dead {
            tokio::time::sleep(Duration::from_millis(60)).await;
            if !duty.is_held() {
                break;
            }
            let remove = remove(&registry, &shared, &dead);
            drop(dead_upload::condemn_and_abort(&registry, &dead, duty.deadline(), remove).await);
        }
        let queue = registry.read_local().pending_deletes(0, 20).unwrap();
        for pending in queue {
            if !duty.is_held() {
                break;
            }
            shared.reaper_checker.record_action(registry.node());
            shared.objects.remove(pending.image_id).await;
            // Ignore a failure. If this command is lost, the deletion stays in the queue and is repeated.
            drop(registry.data_reaped(vec![pending.sequence]).await);
        }
    }
}

async fn remove(
    registry: &Registry,
    shared: &Shared,
    dead: &DeadUpload,
) -> Result<(), glimpse_store::StoreError> {
    shared.reaper_checker.record_action(registry.node());
    if dead.has_object {
        shared.objects.remove(dead.image).await;
    }
    Ok(())
}

/// Finds the dead uploads in this node's local state, in the same way as the reaper.
pub(super) fn dead_uploads(registry: &Registry, shared: &Shared) -> Vec<DeadUpload> {
    let view = registry.read_local();
    let rows = view.uploads(None::<ImageId>, 20).unwrap();
    let dead = rows.into_iter().filter_map(|row| {
        let image = if row.image_exists {
            view.image(row.image_id).unwrap()
        } else {
            None
        };
        let of_this_node = row.upload.node == registry.node();
        let of_this_process = row.upload.incarnation == registry.incarnation();
        let fate = decide::classify_upload_liveness(&decide::UploadFacts {
            from_this_node: of_this_node,
            from_this_process: of_this_process,
            is_running: of_this_process && shared.live.has(row.upload.id),
            is_resumable: false,
            has_ended: of_this_node && !row.image_exists,
            lease_expired: registry.clock().max(view.time()) > row.upload.lease_until,
            image_has_data: image.is_some_and(|image| !image.locations.is_empty()),
        });
        match fate {
            UploadState::Alive => None,
            UploadState::Dead(removal) => {
                Some(DeadUpload::from_row(&row, removal == Removal::Object))
            }
        }
    });
    dead.collect()
}
