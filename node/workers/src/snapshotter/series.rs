//! This cluster's snapshots in the destination: finds the newest intact one, writes the next, and deletes the oldest.

use std::sync::Arc;

use glimpse_base::{
    Timestamp,
    concurrency::spawn_blocking,
    data_dir::{DataDirError, StoreRoots, read_cluster_id, read_store_roots},
};
use glimpse_data::{
    records::snapshots::{
        destination::{Destination, StoredSnapshot},
        header::Head,
        name::SnapshotName,
    },
    services::Services,
};
use glimpse_store::StoreError;
use tokio::task::JoinError;

use super::retention::Retention;
use crate::framework::pass_schedule::PassSchedule;

/// The reason why the snapshots could not be examined, written or deleted.
#[derive(Debug, thiserror::Error)]
pub(super) enum SnapshotError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("cannot read the snapshot {name}: {cause}")]
    Unreadable { name: String, cause: StoreError },
    #[error("cannot delete the expired snapshots: {name}: {cause}")]
    Retention { name: String, cause: StoreError },
    #[error(transparent)]
    Registry(#[from] glimpse_registry::Error),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error("the node's data directory is missing")]
    NoDataDir,
    #[error(transparent)]
    Thread(#[from] JoinError),
}

/// The open destination, with what this cluster has in it.
struct Listing {
    destination: Destination,
    cluster_id: String,
    store_roots: StoreRoots,
    /// This cluster's snapshots, oldest first.
    snapshots: Vec<StoredSnapshot>,
}

/// What this node knows about the cluster's snapshots in the destination.
pub(super) struct Series {
    services: Arc<Services>,
    /// When the newest intact snapshot was taken.
    pub(super) newest: Option<Timestamp>,
    pub(super) retention: Retention,
    /// The snapshot that may be the newest intact one but could not be read, with the error.
    unreadable: Option<(StoredSnapshot, StoreError)>,
    /// Each snapshot that this process writes counts as a pass.
    pub(super) schedule: PassSchedule,
}

impl Series {
    pub(super) fn new(services: Arc<Services>, newest: Option<Timestamp>) -> Self {
        let cron = &services.config.workers.snapshotter.schedule;
        Self {
            schedule: PassSchedule::new(cron, services.registry.clock()),
            services,
            newest,
            retention: Retention::default(),
            unreadable: None,
        }
    }

    /// Returns when the next snapshot is due, or `None` if there is no snapshot yet.
    pub(super) fn next_snapshot_time(&self, now: Timestamp) -> Option<Timestamp> {
        self.schedule.next_due_time_after(self.newest, now)
    }

    pub(super) fn is_snapshot_due(&self) -> bool {
        let now = self.services.registry.clock();
        self.newest.is_none()
            || self.unreadable.is_some()
            || self.schedule.is_due_since_last_pass(self.newest, now)
    }

    /// Finds the newest intact snapshot. Changes nothing in the destination.
    pub(super) async fn find_newest_intact_snapshot(&mut self) -> Result<(), SnapshotError> {
        self.list_snapshots_and_verify_newest().await.map(drop)
    }

    /// Writes a snapshot unless the destination has a recent one, and deletes the expired snapshots. Returns the size
    /// of the new snapshot, if there is one. The caller must hold the lease.
    pub(super) async fn rotate_snapshots(&mut self) -> Result<Option<u64>, SnapshotError> {
        let mut listing = self.list_snapshots_and_verify_newest().await?;

        // An unreadable snapshot counts for the schedule. Otherwise each retry during read errors would write another
        // one, and those would later take the place of the older snapshots.
        let now = self.services.registry.clock();
        if let Some((stored, cause)) = &self.unreadable
            && !self
                .schedule
                .is_due_since_last_pass(Some(stored.name.taken_at), now)
        {
            return Err(SnapshotError::Unreadable {
                name: stored.name.to_string(),
                cause: cause.clone(),
            });
        }

        let mut size = None;
        if self.is_snapshot_due() {
            let stored = self.write_snapshot(&listing).await?;
            tracing::info!(snapshot = %stored.name, bytes = stored.size, "saved a snapshot");
            size = Some(stored.size);
            listing.snapshots.push(stored.clone());
            self.newest = Some(stored.name.taken_at);
            self.retention.verified = Some(stored);
            self.unreadable = None;
            self.schedule.record_pass(self.services.registry.clock());
        }

        let keep = self.services.config.workers.snapshotter.keep;
        self.retention
            .delete_expired(&listing.destination, &listing.snapshots, keep)
            .await
            .map_err(|(name, cause)| SnapshotError::Retention { name, cause })?;
        Ok(size)
    }

    /// Opens and lists the destination, and verifies snapshots from the newest backwards until one is intact.
    async fn list_snapshots_and_verify_newest(&mut self) -> Result<Listing, SnapshotError> {
        let services = Arc::clone(&self.services);
        let mut listing = spawn_blocking(move || open_snapshot_destination(&services)).await??;
        let mut snapshots = listing.destination.list().await?;
        snapshots.retain(|stored| stored.name.cluster_id == listing.cluster_id);
        self.unreadable = self
            .retention
            .find_newest_intact(&listing.destination, &snapshots)
            .await;
        if self.unreadable.is_none() {
            self.newest = self
                .retention
                .verified
                .as_ref()
                .map(|stored| stored.name.taken_at);
        }
        listing.snapshots = snapshots;
        Ok(listing)
    }

    /// Writes the next snapshot and reads it back. Deletes it if it comes back damaged.
    async fn write_snapshot(&mut self, listing: &Listing) -> Result<StoredSnapshot, SnapshotError> {
        let (destination, cluster_id) = (&listing.destination, &listing.cluster_id);
        if let Err(error) = destination.remove_unfinished(cluster_id).await {
            // Do not fail, because the permission to list unfinished uploads may be missing permanently.
            tracing::warn!(%error, "cannot remove unfinished snapshots");
        }
        let registry = &self.services.registry;
        let node = &self.services.config.node.name;
        let seconds = registry.clock().0 / 1_000_000;
        let view = registry.read().await?;
        let head = Head::new(cluster_id, node, seconds, listing.store_roots.clone());
        let last = listing.snapshots.last();
        let name = SnapshotName {
            cluster_id: cluster_id.clone(),
            sequence: last.map_or(1, |last| last.name.sequence.saturating_add(1)),
            taken_at: Timestamp(seconds * 1_000_000),
        };
        let stored = destination.write(name, &head, view).await?;
        let damage = match destination.verify(&stored).await {
            Ok(read) if read == head => return Ok(stored),
            // No checksum covers the header.
            Ok(_) => StoreError::Damaged("its header differs from what was written".to_owned()),
            Err(damage @ StoreError::Damaged(_)) => damage,
            Err(error) => {
                // The snapshot may be intact, so a request for one is met. The retry only reads it again.
                self.schedule.start_pass();
                return Err(error.into());
            }
        };
        if let Err(error) = destination.store.delete(&stored.url).await {
            tracing::warn!(snapshot = %stored.name, %error, "cannot delete a damaged snapshot");
        }
        Err(damage.into())
    }
}

/// Opens the destination and reads the node's identity. The listing has no snapshots yet. Blocks.
fn open_snapshot_destination(services: &Services) -> Result<Listing, SnapshotError> {
    let root = &services.config.node.data_dir;
    Ok(Listing {
        destination: Destination::open(services)?,
        cluster_id: read_cluster_id(root)?.ok_or(SnapshotError::NoDataDir)?,
        store_roots: read_store_roots(root)?,
        snapshots: Vec::new(),
    })
}
