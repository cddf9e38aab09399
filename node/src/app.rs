//! The state shared by all handlers and workers of a node.

use std::{collections::BTreeMap, io, path::PathBuf, sync::Arc};

use glimpse_cache::{Cache, Keep, Manifests};
use glimpse_registry::{Registry, copies::HOLDER, image::Location, task::STAGING};
use glimpse_store::{Store, layers::Meter};
use parking_lot::Mutex;

use crate::{
    api::{create_rate::CreateRate, memory::Memory},
    auth::Auth,
    cluster::Cluster,
    config::{Live, Problem},
    data::{
        DataState,
        places::{Class, Place, Places, Reader},
        slots::Slots,
        staging::Staging,
    },
    key_manager::KeyManager,
    keystone,
    metrics::Metrics,
    outbound::Outbound,
    overload::Overload,
    policy::Policy,
    quotas::{Allowed, Quotas},
    stores::{Health, Shares, elsewhere::Elsewhere},
    tls::Certificate,
    workers::roster::Roster,
};

/// The components of a running node. Built once at startup and shared as `Arc<App>`.
pub struct App {
    /// The configuration, as read at startup or at the last reload.
    pub config: Live,
    /// The metadata registry.
    pub registry: Registry,
    /// The chunk cache.
    pub cache: Arc<Cache>,
    /// Storage for manifest bodies.
    pub manifests: Arc<Manifests>,
    /// The image stores, by configured name.
    pub stores: Stores,
    /// The HTTP client for user-supplied URLs.
    pub outbound: Arc<Outbound>,
    /// Authenticates requests.
    pub auth: Auth,
    /// Access to the other nodes, or `None` if clustering is not configured.
    pub(crate) cluster: Option<Arc<Cluster>>,
    /// Holds data that is waiting to be imported.
    pub staging: Staging,
    /// Per-owner quotas.
    pub quotas: Quotas,
    /// Limits the rate at which each project creates images.
    pub creates: CreateRate,
    /// Provides certificates for signed images and manages the keys of encrypted images.
    pub key_manager: Arc<KeyManager>,
    /// The authorization policy.
    pub policy: Arc<Policy>,
    /// Held while the configuration is reloaded.
    pub reloading: Mutex<()>,
    /// The node's metrics.
    pub metrics: Arc<Metrics>,
    /// Limits concurrent uploads (`limits.concurrent_uploads`).
    pub upload_slots: Arc<Slots>,
    /// Limits concurrent downloads (`limits.concurrent_downloads`).
    pub download_slots: Arc<Slots>,
    /// Detects overload from scheduling delay (`limits.max_lateness`).
    pub(crate) overload: Overload,
    /// Limits the memory that requests hold for slow clients (`limits.json_memory`).
    pub memory: Arc<Memory>,
    /// The certificate of the API listener, if it uses TLS.
    pub certificate: Option<Arc<Certificate>>,
    /// State of image data transfers: decoded manifests, uploads in progress and counters.
    pub data: DataState,
}

impl App {
    /// Returns the quota limits of an owner.
    pub async fn allowed(&self, owner: Option<&str>) -> Result<Allowed, keystone::Error> {
        let bytes = self.config.limits.user_storage_quota;
        self.quotas.of(owner, bytes).await
    }

    /// Looks up the store that a location names, which is either a configured store or the staging area.
    pub fn place(&self, name: &str) -> Option<&NamedStore> {
        match name {
            STAGING => Some(&self.staging.named),
            name => self.stores.get(name),
        }
    }

    /// Returns [`Self::advice`], [`Self::outages`] and the warnings about torn writes in the log. Blocks briefly.
    pub fn warnings(&self) -> Vec<Problem> {
        [self.advice(), self.outages(), self.torn_write_warnings()].concat()
    }

    /// Returns the files in which the log has saved writes that were torn or damaged. Blocks briefly.
    pub(crate) fn torn_writes(&self) -> io::Result<Vec<PathBuf>> {
        glimpse_replication::torn_writes(&self.config.node.data_dir.join("registry/log"))
    }

    /// Returns a warning for each of [`Self::torn_writes`]. The disk checks report a directory that cannot be read.
    pub(crate) fn torn_write_warnings(&self) -> Vec<Problem> {
        let warning = |path: PathBuf| {
            let message = format!(
                "the log ended with a torn or damaged write, saved as {}. After a power cut this is normal; otherwise an \
                 acknowledged write may be lost. Quarantined objects and deleted images are kept until that file is removed",
                path.display()
            );
            Problem::new("node.data_dir", message)
        };
        self.torn_writes()
            .into_iter()
            .flatten()
            .map(warning)
            .collect()
    }

    /// Returns warnings about the configuration and the policy.
    pub fn advice(&self) -> Vec<Problem> {
        let me = self
            .cluster
            .as_ref()
            .map(|_| self.config.node.name.as_str());
        let roster =
            Roster::read(&self.registry.read_local(), me, &BTreeMap::new()).unwrap_or_default();
        let mut found = self
            .config
            .warnings_with_shared_stores(|store| roster.is_shared(store));
        found.extend(self.policy.warnings());
        found
    }

    /// Returns a warning for each external service or store that is unavailable.
    pub fn outages(&self) -> Vec<Problem> {
        let mut found = Vec::new();
        let keystone = self.auth.tokens().map(|tokens| tokens.keystone());
        if keystone.is_some_and(|keystone| keystone.is_failing()) {
            let what = "the identity service cannot be asked: requests with new tokens are 503";
            found.push(Problem::new("auth.keystone.auth_url", what));
        }
        found.extend(self.stores.failing().map(|why| Problem::new("stores", why)));
        found
    }
}

/// A configured image store and its runtime state.
#[derive(Clone)]
pub struct NamedStore {
    /// The configured `[[stores]] name`.
    pub name: String,
    /// The configured `[[stores]] description`.
    pub description: String,
    /// The store's priority. Stores with a higher weight are tried first.
    pub weight: i64,
    /// Describes the shared mounts that hold the store's directories. It is added to the metadata of the store's
    /// locations.
    pub shares: Shares,
    /// Which cache tiers receive data read from this node's part of the store.
    pub keep: Keep,
    /// Whether data from this node's part of the store is served without verification.
    pub trusted: bool,
    /// Limits concurrent reads on cache misses. The limit is per store, so a slow store delays only the clients that
    /// need it.
    pub reads: Arc<Places>,
    /// Limits concurrent reads of this store's chunks that a peer performs on this node's behalf.
    pub reads_elsewhere: Arc<Places>,
    /// The health of the store's server.
    pub health: Arc<Health>,
    /// Measures this node's requests to the store.
    pub meter: Arc<Meter>,
    /// The driver for the whole store, including the parts on other nodes.
    pub store: Arc<dyn Store>,
    /// The cluster-aware driver, if other nodes may hold parts of the store.
    pub elsewhere: Option<Arc<Elsewhere>>,
}

impl NamedStore {
    /// Returns the driver for this node's part of the store.
    pub fn own(&self) -> &Arc<dyn Store> {
        self.elsewhere.as_ref().map_or(&self.store, |all| all.own())
    }

    /// Waits for a read permit at prefetch priority, behind all waiting clients.
    pub(crate) async fn turn_after_clients(&self) -> Place {
        let reader = Reader {
            class: Class::Prefetch,
            ..Reader::default()
        };
        self.reads.take(&reader).await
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
    /// and 2 for a copy on an unreachable peer.
    pub fn distance_to(&self, copy: &Location) -> u8 {
        match self
            .elsewhere
            .as_ref()
            .zip(copy.holder().filter(|_| copy.is_exact()))
        {
            Some((all, node)) if node != all.node() => 1 + u8::from(all.is_silent(node)),
            Some(_) | None => 0,
        }
    }

    /// Returns a view of the store that excludes this node's part. Returns `None` unless another node wrote the data
    /// and the location is not restricted to that node's disk.
    pub fn away(&self, location: &Location) -> Option<Arc<dyn Store>> {
        let (all, node) = self.elsewhere.as_ref().zip(location.holder())?;
        let away = all.away(node).filter(|_| !location.is_exact())?;
        Some(Arc::new(away))
    }

    /// Returns the cache tiers that receive the data at a location.
    pub fn keep_of(&self, location: &Location) -> Keep {
        let own = self
            .elsewhere
            .as_ref()
            .is_none_or(|all| location.holder().is_none_or(|holder| holder == all.node()));
        if own { self.keep } else { Keep::Both }
    }

    /// Returns the driver to use for reading a location, based on which node holds the data.
    pub fn of(&self, location: &Location) -> Arc<dyn Store> {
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
}
