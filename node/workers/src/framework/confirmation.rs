//! Keeps the workers that change things outside the cluster from starting until a restore is confirmed.

use std::time::Duration;

use glimpse_config::Config;
use glimpse_registry::{Registry, restoring};

use crate::{
    Activity, Worker as _, WorkerControl, notifier, raw_copier::RawCopier, sharer::Sharer,
    site_replicator::SiteReplicator, snapshotter,
};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Returns true if the worker's whole job is outside the cluster. Remote stores and the deletion of keys have their own
/// checks, because requests reach them too.
fn acts_outside_cluster(worker: &str, config: &Config) -> bool {
    if worker == snapshotter::NAME {
        // Only a file store is marked as this cluster's. The original may be using any other destination.
        return config
            .snapshot_store()
            .is_none_or(|store| store.kind != "file");
    }
    [
        RawCopier::NAME,
        SiteReplicator::NAME,
        Sharer::NAME,
        notifier::NAME,
    ]
    .contains(&worker)
}

/// Waits until the worker may start. A cluster never becomes unconfirmed again.
pub(crate) async fn wait_until_allowed(
    control: &WorkerControl,
    registry: &Registry,
    config: &Config,
) {
    if !acts_outside_cluster(control.name, config) {
        return;
    }
    loop {
        if restoring::is_unconfirmed(registry) {
            control.status.lock().activity = Activity::Paused;
        } else {
            // A node that has just joined learns of the restore only when it has caught up.
            let has_caught_up = registry.read().await.is_ok();
            if has_caught_up && !restoring::is_unconfirmed(registry) {
                return;
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
