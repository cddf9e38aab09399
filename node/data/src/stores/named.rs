//! The configured stores by name, each with its driver, its read limits, its health and its access to copies on peers.

use std::{collections::BTreeMap, sync::Arc};

use glimpse_cache::Keep;
use glimpse_model::{copies::HOLDER, image::Location};
use glimpse_store::{Store, layers::Meter};

use super::{
    clustered::ClusteredFileStore,
    health::state::Health,
    read_limiter::{ReadLimiter, ReadPermit, Reader},
    shares::Shares,
};

/// A configured image store and its runtime state.
#[derive(Clone)]
pub struct NamedStore {
    /// The configured `[[stores]] name`.
    pub name: String,
    /// The configured `[[stores]] description`.
    pub description: String,
    /// The store's priority. Stores with a higher weight are tried first.
    pub weight: i64,
    /// The shared mounts, such as NFS, that hold the store's directories. Each location's metadata names its mount.
    pub shares: Shares,
    /// Which cache tiers receive data that this node reads from the store itself, and not from a peer's directory.
    pub keep: Keep,
    /// Whether data that this node reads from the store itself, and not from a peer, is served without verification.
    pub trusted: bool,
    /// Limits concurrent reads on cache misses. The limit is per store, so a slow store delays only the clients that
    /// need it.
    pub reads: Arc<ReadLimiter>,
    /// Limits concurrent reads of this store's chunks that a peer performs on this node's behalf.
    pub reads_elsewhere: Arc<ReadLimiter>,
    /// The health of the store's server.
    pub health: Arc<Health>,
    /// Measures this node's requests to the store.
    pub meter: Arc<Meter>,
    /// The store's driver. For a file store in a cluster, it also reaches the directories of other nodes.
    pub store: Arc<dyn Store>,
    /// The driver that reaches other nodes' directories, if they may hold objects of this store.
    pub elsewhere: Option<Arc<ClusteredFileStore>>,
    /// The driver of an `http` store for the locations that no client has added through Glimpse.
    pub for_glance_locations: Option<Arc<dyn Store>>,
}

impl NamedStore {
    /// Wraps a driver with the default settings, allowing `max_reads` concurrent reads.
    pub(crate) fn new(name: &str, store: Arc<dyn Store>, max_reads: usize) -> Self {
        Self {
            name: name.to_owned(),
            description: String::new(),
            weight: 0,
            shares: Shares::default(),
            keep: Keep::default(),
            trusted: false,
            reads: ReadLimiter::new(max_reads),
            reads_elsewhere: ReadLimiter::new(max_reads),
            health: Arc::default(),
            meter: Arc::default(),
            store,
            elsewhere: None,
            for_glance_locations: None,
        }
    }

    /// Returns the driver that accesses the store directly, without asking other nodes for their objects.
    pub fn own(&self) -> &Arc<dyn Store> {
        self.elsewhere
            .as_ref()
            .map_or(&self.store, |all| all.local())
    }

    /// Waits for a read permit at prefetch priority, behind all waiting clients.
    pub async fn acquire_background_permit(&self) -> ReadPermit {
        self.reads.take(&Reader::BACKGROUND).await
    }

    /// Builds the location for an object that this node has written to the store.
    pub fn location(&self, url: String) -> Location {
        let mut metadata = self.shares.of(&url);
        let holder = self.elsewhere.as_ref().map(|all| all.node());
        metadata.extend(holder.map(|node| (HOLDER.to_owned(), node)));
        metadata.insert("store".to_owned(), self.name.clone());
        Location {
            url,
            store: self.name.clone(),
            metadata,
        }
    }

    /// Ranks a copy for reading, lowest first: 0 for this node's copy or one not tied to a node, 1 for a peer's copy,
    /// and 2 for a copy on a peer that is unreachable or has a fault.
    pub(crate) fn distance_to(&self, copy: &Location) -> u8 {
        let holder = if copy.is_exact() { copy.holder() } else { None };
        match self.elsewhere.as_ref().zip(holder) {
            Some((all, node)) if node != all.node() => {
                1 + u8::from(all.is_unreachable(node) || !all.faults_of(node).is_empty())
            }
            Some(_) | None => 0,
        }
    }

    /// Returns the peer that has a copy, unless this node looks for the copy in its own directory or on a server.
    pub(crate) fn peer_with<'a>(&self, copy: &'a Location) -> Option<&'a str> {
        let all = self.elsewhere.as_ref()?;
        copy.holder()
            .filter(|node| copy.is_exact() && *node != all.node())
    }

    /// Returns true if other copies should be tried before one on `peer`, or before one that this node reads itself.
    pub(crate) fn is_copy_doubtful(&self, peer: Option<&str>) -> bool {
        let has_fault = match self.elsewhere.as_ref().zip(peer) {
            Some((all, node)) => all
                .faults_of(node)
                .iter()
                .any(|fault| fault.prevents_reads_of(&self.name)),
            None => self.health.is_doubtful() || self.health.is_hung(),
        };
        has_fault || self.health.has_stalled(peer)
    }

    /// Returns a driver that looks for a location's object only on other nodes. Returns `None` unless another node
    /// wrote the object and the location is not restricted to that node's disk.
    pub(crate) fn peer_only_driver(&self, location: &Location) -> Option<Arc<dyn Store>> {
        let (all, node) = self.elsewhere.as_ref().zip(location.holder())?;
        if location.is_exact() {
            return None;
        }
        let away = all.without_local(node)?;
        Some(Arc::new(away))
    }

    /// Returns the cache tiers that receive the data at a location.
    pub(crate) fn keep_of(&self, location: &Location) -> Keep {
        let own = self
            .elsewhere
            .as_ref()
            .is_none_or(|all| location.holder().is_none_or(|holder| holder == all.node()));
        if own { self.keep } else { Keep::Both }
    }

    /// Returns the driver to use for reading a location, based on who added it and which node holds the data.
    pub fn driver_for(&self, location: &Location) -> Arc<dyn Store> {
        if let Some(driver) = &self.for_glance_locations
            && !location.is_added_by_client()
        {
            return Arc::clone(driver);
        }
        match (&self.elsewhere, location.holder()) {
            (Some(all), Some(node)) if location.is_exact() => all.part_of(node),
            (Some(all), Some(node)) => Arc::new(all.held_by(node)),
            _ => Arc::clone(&self.store),
        }
    }
}

/// The configured image stores.
#[derive(Clone, Default)]
pub struct Stores {
    /// The stores, by name.
    pub by_name: BTreeMap<String, NamedStore>,
    /// The name of the default store, which is always a key of `by_name`.
    pub default: String,
}

impl Stores {
    /// Returns a message for each store whose server is currently unavailable.
    pub fn failing(&self) -> impl Iterator<Item = String> {
        self.by_name.iter().filter_map(|(name, named)| {
            let error = named.health.check().err()?;
            Some(format!("store {name:?}: {error}"))
        })
    }

    /// Looks up a store by name.
    pub fn get(&self, name: &str) -> Option<&NamedStore> {
        self.by_name.get(name)
    }

    /// Returns the RBD stores.
    pub fn rbd(&self) -> impl Iterator<Item = &NamedStore> {
        self.by_name
            .values()
            .filter(|named| named.store.kind() == "rbd")
    }

    /// Returns true if every location is in a writable store, and so none is on a server that a user may control.
    pub fn are_all_writable(&self, locations: &[Location]) -> bool {
        locations.iter().all(|location| {
            self.get(&location.store)
                .is_some_and(|named| named.store.capabilities().writable)
        })
    }
}
