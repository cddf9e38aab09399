//! The shared context of the workers that maintain stored copies: the auditors, the replicator, and the reaper's
//! deletions.
//!
//! The context deliberately exposes only a small part of a node's state, so that the simulation can run the real
//! workers on simulated stores and disks.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use glimpse_base::metrics::Metrics;
use glimpse_cache::{ChunkName, ChunkRef, Manifest};
use glimpse_config::WorkersConfig;
use glimpse_data::{
    copies::{
        policy::CopyPolicy,
        requirements::PlacementRequirement,
        roster::{Member, Roster},
    },
    manifests::ManifestError,
    stores::{
        named::{NamedStore, Stores},
        read_limiter::ReadPermit,
        resolve::is_unnamed,
    },
    worker_state::SharedWorkerState,
};
use glimpse_model::image::{Image, Location};
use glimpse_registry::{Error, Registry, View};
use glimpse_store::{Store, StoreError};

use crate::framework::{
    handover::Handover,
    member_faults::{MemberFaults, Needs},
    singleton_lease::{DeploymentKind, SingletonLease},
};

/// The registry, stores, configuration and shared state used by the workers that maintain stored copies.
pub struct StorageContext {
    /// The registry of image records.
    pub registry: Registry,
    /// The configured stores.
    pub stores: Stores,
    /// The store that holds staged data until it is imported.
    pub staging: NamedStore,
    /// The value of `node.name`, or `None` on a standalone node.
    pub node: Option<String>,
    /// The value of `node.zone`.
    pub(crate) zone: String,
    pub(crate) deployment: DeploymentKind,
    /// The `[workers]` settings.
    pub config: WorkersConfig,
    pub(crate) placement: CopyPolicy,
    /// The value of `limits.upload_lease`.
    pub upload_lease: Duration,
    /// The value of `api.hold_ttl`.
    pub(crate) hold_ttl: Duration,
    /// Whether the node starts from Glance's files. Glance never deletes an object that no location refers to, so such
    /// a node only reports complete orphans.
    pub(crate) keeps_complete_orphans: bool,
    /// The node's metrics.
    pub metrics: Arc<Metrics>,
    /// The state that the workers of this node share.
    pub worker_state: Arc<SharedWorkerState>,
    pub(crate) machine: Box<dyn Machine>,
}

/// The workers' access to the node's threads, cache and disks. The simulation provides its own implementation.
///
/// `async_trait` would slow down the build here (CONTRIBUTING.md, "Build profiles").
pub(crate) trait Machine: Send + Sync {
    /// Computes a chunk's digest. The work starts when this is called, not when it is awaited.
    fn chunk_digest(&self, chunk: Vec<Bytes>) -> BoxFuture<'static, Result<ChunkRef, StoreError>>;
    /// Returns the image's manifest from any available source. If the image's record has no manifest yet, this adds it.
    fn manifest<'a>(
        &'a self,
        image: &'a Arc<Image>,
    ) -> BoxFuture<'a, Result<Manifest, ManifestError>>;
    /// Returns the image's manifest if this node already has it.
    fn local_manifest<'a>(&'a self, image: &'a Image) -> BoxFuture<'a, Option<Manifest>>;
    /// Fetches a chunk from the cache of this node or of one of `nodes`. The data is not verified.
    fn cached_chunk<'a>(
        &'a self,
        name: ChunkName,
        length: u32,
        nodes: &'a [u64],
    ) -> BoxFuture<'a, Option<Vec<Bytes>>>;
    /// Returns the unique IDs of this node's directories for a store. The set is empty while any of them is
    /// unavailable, or may or may not be shared with a peer.
    fn disks<'a>(&'a self, store: &'a str) -> BoxFuture<'a, BTreeSet<String>>;
    /// Returns true if this node has saved a partly written (torn) end of its Raft log, or cannot list the log's files.
    fn has_torn_write(&self) -> BoxFuture<'_, bool> {
        Box::pin(async move { false })
    }
    /// Returns true if the registry is in a database, whose other users may have other stores than this node.
    fn shares_database(&self) -> bool {
        false
    }
    /// Returns the names of the nodes that this node cannot reach now. They are only reported: decisions about copies
    /// wait for `workers.node_down_timeout`.
    fn unreachable_nodes(&self) -> Vec<String> {
        Vec::new()
    }
    /// Returns the node and the store of each directory that hangs or is closed now. They too are only reported.
    fn unreadable_directories(&self) -> Vec<(String, String)> {
        Vec::new()
    }
    /// Returns the faults of this node and its peers, which decide who does the work that any of them could do.
    fn member_faults(&self) -> MemberFaults {
        MemberFaults::default()
    }
    /// Opens the spool, which holds an image while its only copy is being replaced. Returns `None` if the spool does
    /// not exist yet and `is_needed` is false.
    fn spool(&self, is_needed: bool) -> BoxFuture<'_, Result<Option<Arc<dyn Store>>, StoreError>>;
}

impl StorageContext {
    /// Returns the cluster's members according to `view`.
    pub(crate) fn roster(&self, view: &View) -> Result<Roster, Error> {
        let missed = self.worker_state.missed_heartbeats.lock().clone();
        let mut roster = Roster::read(view, self.node.as_deref(), &missed)?;
        // If this node has been replaced but is still running, its name now belongs to the new node. Clear `me`, so
        // that this node does not act as the new one.
        let is_replacement =
            |one: &Member| roster.is_me(Some(&one.name)) && one.raft_id != self.registry.node();
        if roster.members.iter().any(is_replacement) {
            roster.me = None;
        }
        Ok(roster)
    }

    /// Returns true if any node has saved a partly written (torn) end of its Raft log, or if a member's log has diverged.
    /// The registry may then lack an acknowledged change.
    pub(crate) async fn any_node_has_torn_write(&self) -> Result<bool, Error> {
        let roster = self.roster(&self.registry.read_local())?;
        for member in &roster.members {
            let note = glimpse_registry::cluster::diverged_note(member.raft_id);
            if self.registry.has_note(note.key())? {
                return Ok(true);
            }
        }
        let is_torn = |one: &Member| !roster.is_me(Some(&one.name)) && one.has_torn_write;
        Ok(roster.members.iter().any(is_torn) || self.machine.has_torn_write().await)
    }

    /// Returns true if the workers audit, repair and move the copies of soft-deleted images like any others. Without
    /// `workers.reaper.keep_deleted`, such images belong to Glance's scrubber or are about to be removed.
    pub(crate) fn maintains_soft_deleted_images(&self) -> bool {
        !self.config.reaper.keep_deleted.is_zero()
    }

    /// Creates this node's handle on the lease for the task `name`, which only one node may run at a time. The node holds
    /// it only while it can use its stores.
    pub(crate) fn singleton_lease(self: &Arc<Self>, name: &str) -> SingletonLease {
        let storage = Arc::clone(self);
        let faults = move || storage.machine.member_faults();
        let handover = Handover::new(name, Needs::AllStores, &self.worker_state, faults);
        SingletonLease::for_deployment(name, self.deployment, self.config.singleton_lease)
            .with_handover(handover)
    }

    /// Returns the names of the members that leave their share of the work in a store to the others.
    pub(crate) fn unfit_members(&self, roster: &Roster, store: &str) -> Vec<String> {
        self.machine.member_faults().unfit_members(roster, store)
    }

    /// Looks up a store by name, including the staging store.
    pub(crate) fn store_or_staging(&self, name: &str) -> Option<&NamedStore> {
        if name == self.staging.name {
            Some(&self.staging)
        } else {
            self.stores.get(name)
        }
    }

    /// Returns true if a file that is missing from `named` may exist at another site: its location names a store that
    /// this node lacks, and only its path led to `named`. Every site can have a directory with that path.
    pub(crate) fn may_be_file_of_another_site(&self, named: &NamedStore, copy: &Location) -> bool {
        self.machine.shares_database()
            && !named.store.capabilities().is_remote()
            && !is_unnamed(&copy.store)
            && self.store_or_staging(&copy.store).is_none()
    }

    /// Returns the named store if it is writable. Glimpse maintains the copies of images only in writable stores.
    pub fn writable(&self, name: &str) -> Option<&NamedStore> {
        let named = self.stores.get(name);
        named.filter(|named| named.store.capabilities().writable)
    }

    /// Returns what the placement rules and `cluster.copies` require for the image, by store.
    pub(crate) fn placement_requirements<'a>(
        &'a self,
        roster: &Roster,
        image: &'a Image,
    ) -> BTreeMap<&'a str, Vec<PlacementRequirement<'a>>> {
        self.placement
            .requirements(roster, image, self.registry.clock())
    }

    /// Acquires a read permit for the copy's store, at lower priority than all clients.
    pub(crate) async fn acquire_read_permit(&self, copy: &Location) -> Option<ReadPermit> {
        let named = self.stores.get(&copy.store)?;
        Some(named.acquire_background_permit().await)
    }
}
