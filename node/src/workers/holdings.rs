//! What the workers work with that look after stored copies: auditors, replicator, and the reaper's removals. It is a
//! small part of a node, so that the simulation can run these very workers on stores and disks of its own.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use glimpse_cache::{ChunkName, ChunkRef, Manifest};
use glimpse_registry::{
    Error, Registry, View,
    image::{Image, ImageId, Location},
};
use glimpse_store::{Store, StoreError};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::duty::{Company, Duty};
use super::{
    roster::{Member, Roster, Silence},
    wants::Want,
};
use crate::{
    app::{NamedStore, Stores},
    config::{Placement, WorkersConfig},
    data::{Counters, places::Place},
    metrics::Metrics,
};

/// See the module.
pub(crate) struct Holdings {
    pub(crate) registry: Registry,
    pub(crate) stores: Stores,
    pub(crate) staging: NamedStore,
    /// `node.name`; `None`: this node is alone.
    pub(crate) node: Option<String>,
    pub(crate) company: Company,
    pub(crate) config: WorkersConfig,
    pub(crate) placement: Vec<Placement>,
    /// `limits.upload_lease`
    pub(crate) upload_lease: Duration,
    pub(crate) counters: Counters,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) tidings: Arc<Tidings>,
    pub(crate) machine: Box<dyn Machine>,
}

/// What they need of the machine besides: its threads, cache and disks.
#[async_trait]
pub(crate) trait Machine: Send + Sync {
    /// What a chunk is called. The work begins with the call.
    fn name(&self, chunk: Vec<Bytes>) -> BoxFuture<'static, Result<ChunkRef, StoreError>>;
    /// The image's manifest, from wherever it can be had; where its record names none yet, it does afterwards.
    async fn manifest(&self, image: &Arc<Image>) -> Result<Manifest, String>;
    /// The same if this node has it.
    async fn held_manifest(&self, image: &Image) -> Option<Manifest>;
    /// A chunk from the cache of this node or of one of these; not verified.
    async fn cached(&self, name: ChunkName, length: u32, nodes: &[u64]) -> Option<Vec<Bytes>>;
    /// What tells this node's directories of a store from all others; nothing while one of them is not there.
    async fn disks(&self, store: &str) -> BTreeSet<String>;
    /// Whether this node's log has a saved torn write, or cannot be listed.
    async fn has_torn_write(&self) -> bool {
        false
    }
    /// Where an image lies while its only copy is replaced. `None`: it was never needed, and is not now (`is_needed`).
    async fn spool(&self, is_needed: bool) -> Result<Option<Arc<dyn Store>>, StoreError>;
}

/// What the workers of one node tell each other.
#[derive(Default)]
pub(crate) struct Tidings {
    /// Of each other node, by raft id.
    pub(super) silences: Mutex<BTreeMap<u64, Silence>>,
    /// Objects on this node's disks that are no copy which their image's record names: URLs by image and store.
    pub(super) strays: Mutex<BTreeMap<(ImageId, String), String>>,
    /// The auditor looks at them out of turn.
    pub(super) doubts: Mutex<BTreeSet<Doubt>>,
    /// Images that may be in this node's spool, and when each last needed that.
    pub(super) spooled: Mutex<BTreeMap<ImageId, Instant>>,
    /// Stores that had no room for a copy, and when.
    pub(super) full: Mutex<BTreeMap<String, Instant>>,
    /// Stores in which too much looks orphaned, and when an operator has confirmed that it is.
    pub(super) alarms: Mutex<BTreeMap<String, Option<Instant>>>,
}

/// A copy in which a reader has met a defect.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Doubt {
    pub(crate) image: ImageId,
    pub(crate) store: String,
    /// `None`: it is not known which node has given it; this one, if it has a copy.
    pub(crate) holder: Option<String>,
}

impl Tidings {
    /// Where there are `most` already, that copy waits for a pass.
    pub(crate) fn doubt(&self, doubt: Doubt, most: usize) {
        let mut doubts = self.doubts.lock();
        if doubts.len() < most {
            doubts.insert(doubt);
        }
    }

    /// Lets the reaper remove what looks orphaned now, though it is too much. `false`: nothing is.
    pub(crate) fn confirm_orphans(&self) -> bool {
        let mut alarms = self.alarms.lock();
        alarms
            .values_mut()
            .for_each(|at| *at = Some(Instant::now()));
        !alarms.is_empty()
    }
}

impl Holdings {
    /// The nodes as that view has them.
    pub(crate) fn roster(&self, view: &View) -> Result<Roster, Error> {
        let silences = self.tidings.silences.lock().clone();
        let mut roster = Roster::read(view, self.node.as_deref(), &silences)?;
        // A node that is replaced and still runs is not the one that has its name now.
        let is_anothers =
            |one: &Member| roster.is_me(Some(&one.name)) && one.raft_id != self.registry.node();
        if roster.members.iter().any(is_anothers) {
            roster.me = None;
        }
        Ok(roster)
    }

    /// Returns whether the log of any node has a saved torn write, so that the registry may lack an acknowledged change.
    pub(super) async fn has_torn_write(&self) -> Result<bool, Error> {
        let roster = self.roster(&self.registry.read_local())?;
        let mut others = roster
            .members
            .iter()
            .filter(|one| !roster.is_me(Some(&one.name)));
        Ok(others.any(|one| one.has_torn_write) || self.machine.has_torn_write().await)
    }

    /// Returns whether the copies of images that are deleted but can be restored are marked, healed and moved. Without
    /// `keep_deleted`, such images belong to Glance's scrubber or are about to go.
    pub(crate) fn maintains_kept_images(&self) -> bool {
        !self.config.reaper.keep_deleted.is_zero()
            && self.registry.can_change_kept_copies().unwrap_or(false)
    }

    /// This node's part in what only one may do.
    pub(super) fn duty(&self, name: impl Into<String>) -> Duty {
        Duty::among(name, self.company, self.config.duty_lease)
    }

    /// The store of a location: a configured one, or staging.
    pub(super) fn place(&self, name: &str) -> Option<&NamedStore> {
        match name == self.staging.name {
            true => Some(&self.staging),
            false => self.stores.get(name),
        }
    }

    /// The store of that name, if its copies are this service's to keep.
    pub(super) fn writable(&self, name: &str) -> Option<&NamedStore> {
        let named = self.stores.get(name);
        named.filter(|named| named.store.capabilities().writable)
    }

    /// What the rules want of the image, by store.
    pub(crate) fn wanted(&self, image: &Image) -> BTreeMap<&str, Vec<Want<'_>>> {
        let (mut wanted, now) = (BTreeMap::<_, Vec<_>>::new(), self.registry.clock());
        for rule in &self.placement {
            // A deleted image keeps its copies, but enters no further store.
            let may_enter = !image.is_deleted() || image.is_in(&rule.store);
            if !rule.store.is_empty() && may_enter && rule.selects(image, now) {
                wanted.entry(rule.store.as_str()).or_default().push(Want {
                    copies: rule.copies,
                    among: &rule.nodes,
                });
            }
        }
        wanted
    }

    /// Waits behind all clients who read from the store of that copy.
    pub(super) async fn turn_at(&self, copy: &Location) -> Option<Place> {
        Some(self.stores.get(&copy.store)?.turn_after_clients().await)
    }
}
