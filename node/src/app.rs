//! What every handler and worker of one node shares.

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

/// The parts of a running node. Built once by the node, shared as `Arc<App>`.
pub struct App {
    /// As read at start, or at the last reload.
    pub config: Live,
    /// Metadata.
    pub registry: Registry,
    /// Chunks.
    pub cache: Arc<Cache>,
    /// Manifest bodies.
    pub manifests: Arc<Manifests>,
    /// The repositories by their configured names.
    pub stores: Stores,
    /// Fetches by URLs that users name.
    pub outbound: Arc<Outbound>,
    /// Who calls.
    pub auth: Auth,
    /// The other nodes, if there may be any.
    pub(crate) cluster: Option<Arc<Cluster>>,
    /// Data that is to be imported.
    pub staging: Staging,
    /// What owners may have.
    pub quotas: Quotas,
    /// How fast projects make images.
    pub creates: CreateRate,
    /// Certificates of signed images, keys of encrypted ones.
    pub key_manager: Arc<KeyManager>,
    /// Who may do what.
    pub policy: Arc<Policy>,
    /// Held while the configuration is read again.
    pub reloading: Mutex<()>,
    /// Counters.
    pub metrics: Arc<Metrics>,
    /// Bounds uploads in progress (`limits.concurrent_uploads`).
    pub upload_slots: Arc<Slots>,
    /// Bounds downloads in progress (`limits.concurrent_downloads`).
    pub download_slots: Arc<Slots>,
    /// Whether there is more to do than can be done (`limits.max_lateness`).
    pub(crate) overload: Overload,
    /// Bounds what requests hold in memory for slow clients (`limits.json_memory`).
    pub memory: Arc<Memory>,
    /// Of the API listener, where it speaks TLS.
    pub certificate: Option<Arc<Certificate>>,
    /// Image data in motion: decoded manifests, uploads in progress, counters.
    pub data: DataState,
}

impl App {
    /// What this owner may have.
    pub async fn allowed(&self, owner: Option<&str>) -> Result<Allowed, keystone::Error> {
        let bytes = self.config.limits.user_storage_quota;
        self.quotas.of(owner, bytes).await
    }

    /// The store of a location: a configured one, or staging.
    pub fn place(&self, name: &str) -> Option<&NamedStore> {
        match name {
            STAGING => Some(&self.staging.named),
            name => self.stores.get(name),
        }
    }

    /// [`Self::advice`], [`Self::outages`], and the torn writes of the log. Blocks briefly.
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

    /// What is worth knowing about configuration and policy.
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

    /// Services and stores that are away.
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

/// One configured repository.
#[derive(Clone)]
pub struct NamedStore {
    /// `[[stores]] name`
    pub name: String,
    /// `[[stores]] description`
    pub description: String,
    /// Higher is tried first.
    pub weight: i64,
    /// Who else mounts its directories: what its locations say beside their URL and its name.
    pub shares: Shares,
    /// What of this node's part goes to which tier of the cache.
    pub keep: Keep,
    /// What it gives of this node's part goes out without a look at it.
    pub trusted: bool,
    /// Places for reads of chunks that the cache lacks: a slow store holds up only who needs it.
    pub reads: Arc<Places>,
    /// Places for those of its chunks that another node reads for this one.
    pub reads_elsewhere: Arc<Places>,
    /// How its server is.
    pub health: Arc<Health>,
    /// What this node has asked of it.
    pub meter: Arc<Meter>,
    /// The driver, over all of the store.
    pub store: Arc<dyn Store>,
    /// The same, where other nodes may have a part of it.
    pub elsewhere: Option<Arc<Elsewhere>>,
}

impl NamedStore {
    /// This node's part.
    pub fn own(&self) -> &Arc<dyn Store> {
        self.elsewhere.as_ref().map_or(&self.store, |all| all.own())
    }

    /// A place among its reads, behind all clients who wait for one.
    pub(crate) async fn turn_after_clients(&self) -> Place {
        let reader = Reader {
            class: Class::Prefetch,
            ..Reader::default()
        };
        self.reads.take(&reader).await
    }

    /// The location of what this node has put there.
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

    /// How soon a copy in it is asked for among those of its location, the least first: this node's own, others', those
    /// of nodes that do not answer.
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

    /// The same without this node's part, where another node has put the data there.
    pub fn away(&self, location: &Location) -> Option<Arc<dyn Store>> {
        let (all, node) = self.elsewhere.as_ref().zip(location.holder())?;
        let away = all.away(node).filter(|_| !location.is_exact())?;
        Some(Arc::new(away))
    }

    /// Which tiers of the cache get what is at a location.
    pub fn keep_of(&self, location: &Location) -> Keep {
        let own = self
            .elsewhere
            .as_ref()
            .is_none_or(|all| location.holder().is_none_or(|holder| holder == all.node()));
        if own { self.keep } else { Keep::Both }
    }

    /// The store for who looks for what is at a location.
    pub fn of(&self, location: &Location) -> Arc<dyn Store> {
        match (&self.elsewhere, location.holder()) {
            (Some(all), Some(node)) if location.is_exact() => all.part_of(node),
            (Some(all), Some(node)) => Arc::new(all.held_by(node)),
            _ => Arc::clone(&self.store),
        }
    }
}

/// The configured repositories.
#[derive(Clone, Default)]
pub struct Stores {
    /// By name.
    pub by_name: BTreeMap<String, NamedStore>,
    /// Name of the default one; always in `by_name`.
    pub default: String,
}

impl Stores {
    /// A line for each one whose server cannot be used now.
    pub fn failing(&self) -> impl Iterator<Item = String> {
        self.by_name.iter().filter_map(|(name, named)| {
            let error = named.health.check().err()?;
            Some(format!("store {name:?}: {error}"))
        })
    }

    /// The store of that name.
    pub fn get(&self, name: &str) -> Option<&NamedStore> {
        self.by_name.get(name)
    }
}
