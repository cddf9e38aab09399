//! The components that uploads, downloads and the stores use.

use std::{io, path::PathBuf, sync::Arc};

use glimpse_auth::{
    keystone,
    quotas::{OwnerQuota, Quotas},
};
use glimpse_base::{
    ImageId,
    concurrency::jobs::{Job, Kind, Priority},
};
use glimpse_cache::{Cache, Manifests};
use glimpse_cluster::Cluster;
use glimpse_config::LiveConfig;
use glimpse_http::{
    faults::{Fault, Faults},
    outbound::{Outbound, TlsVerification},
    slots::Slots,
};
use glimpse_model::{image::Image, import::STAGING};
use glimpse_registry::Registry;

use crate::{
    records::holds,
    state::DataState,
    stores::{
        named::{NamedStore, Stores},
        quarantine,
    },
    upload::staging::Staging,
};

/// Everything that moves image data on one node. It makes no decision about who may do what.
pub struct DataPlane {
    /// The configuration, as read at startup or at the last reload.
    pub config: LiveConfig,
    /// The metadata registry.
    pub registry: Registry,
    /// The chunk cache.
    pub cache: Arc<Cache>,
    /// The manifests that are saved on this node's disk.
    pub manifests: Arc<Manifests>,
    /// The image stores, by configured name.
    pub stores: Stores,
    /// The HTTP client for user-supplied URLs.
    pub outbound: Arc<Outbound>,
    /// Access to the other nodes, or `None` if clustering is not configured.
    pub cluster: Option<Arc<Cluster>>,
    /// Holds data that is waiting to be imported.
    pub staging: Staging,
    /// Per-owner quotas.
    pub quotas: Quotas,
    /// Limits concurrent uploads (`limits.concurrent_uploads`).
    pub upload_slots: Arc<Slots>,
    /// Limits concurrent downloads (`limits.concurrent_downloads`).
    pub download_slots: Arc<Slots>,
    /// State of image data transfers: decoded manifests, uploads in progress and metrics.
    pub data: DataState,
}

impl DataPlane {
    /// Returns the quota limits of an owner.
    pub async fn allowed(&self, owner: Option<&str>) -> Result<OwnerQuota, keystone::Error> {
        let bytes = self.config.limits.user_storage_quota;
        let mut quota = self.quotas.for_owner(owner, bytes).await?;

        // A project could otherwise store any amount, by holding its images and deleting them.
        if let (Some(owner), Some(bytes)) = (owner, &mut quota.bytes) {
            let now = self.registry.shared_clock();
            let held = holds::deleted_bytes_held_by(&self.registry.read_local(), owner, now);
            // The write that follows fails too if the registry cannot be read.
            *bytes = bytes.saturating_sub(held.unwrap_or(0));
        }
        Ok(quota)
    }

    /// Describes a job of normal priority that reads `image`, and so uses the share of the image's owner.
    pub fn job_on(&self, image: &Image, kind: Kind, key: String) -> Job {
        let has_shares = self.config.auth.enables_per_project_resource_limits();
        Job {
            kind,
            key,
            project: has_shares.then(|| image.attributes.owner.clone().unwrap_or_default()),
            priority: Priority::Normal,
        }
    }

    /// Returns a new HTTP client that, unlike `outbound`, may reach this machine's networks.
    pub fn internal_outbound(&self) -> Arc<Outbound> {
        Arc::new(Outbound::internal(&self.config, TlsVerification::default()))
    }

    /// Returns true if other nodes may use this node's database, but it has no connection to them.
    pub fn is_unconnected(&self) -> bool {
        self.config.registry.is_database() && self.cluster.is_none()
    }

    /// Returns this node's faults.
    pub fn faults(&self) -> &Faults {
        self.cluster
            .as_deref()
            .map_or(&self.data.faults, Cluster::faults)
    }

    /// Returns the faults for which this node has left the load balancer. A single node never leaves.
    pub fn disabling_faults(&self) -> Vec<Fault> {
        match &self.cluster {
            Some(cluster) => cluster.disabling_faults(),
            None => Vec::from_iter(self.data.disabling_fault.lock().clone()),
        }
    }

    /// Looks up the store that a location names, which is either a configured store or the staging area.
    pub fn place(&self, name: &str) -> Option<&NamedStore> {
        match name {
            STAGING => Some(&self.staging.named),
            name => self.stores.get(name),
        }
    }

    /// Saves a quarantine copy of the object under the key `id`, and returns whether the original may now be deleted.
    /// See [`quarantine::quarantine_object`].
    pub async fn quarantine(&self, named: &NamedStore, id: ImageId) -> glimpse_store::Result<bool> {
        let period = self.config.workers.reaper.orphan_quarantine;
        quarantine::quarantine_object(&self.registry, period, named, id).await
    }

    /// Returns the files in which the Raft log has set aside torn or damaged writes. Blocks briefly.
    pub fn torn_writes(&self) -> io::Result<Vec<PathBuf>> {
        glimpse_replication::torn_writes(&self.config.node.data_dir.join("registry/log"))
    }
}
