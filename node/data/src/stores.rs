//! Opens the configured stores, each with its driver.
//!
//! If the directory of a previously used store is missing, the store starts in a closed state: the node runs and serves
//! cached data, but does not report ready. Startup fails if data could get mixed up because a directory belongs to
//! another store, or if a new store points at an unusable directory. A directory that hangs is not touched, and is
//! used once it responds.

pub(crate) mod capacity;
pub mod clustered;
pub mod fence;
pub mod health;
pub mod http;
pub mod hung;
pub mod late_deletes;
pub mod location_repair;
pub mod locations;
pub mod named;
pub mod objects;
pub mod projects;
pub mod quarantine;
pub(crate) mod ranges;
pub mod read_limiter;
pub mod references;
pub mod resolve;
pub mod server;
mod shares;
pub(crate) mod size_cap;
pub mod trial;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf, absolute},
    sync::Arc,
};

use anyhow::{Context as _, anyhow};
use clustered::ClusteredFileStore;
use glimpse_base::data_dir::{DataDir, StoreRoots};
use glimpse_cache::Keep;
use glimpse_cluster::Cluster;
use glimpse_config::{Config, StoreCache, StoreConfig};
use glimpse_store::{
    Store,
    file::{self, FileStore, NotOurs, Owner, SpreadStore},
    layers::{Meter, around, traced},
};
pub use health::Health;
use late_deletes::{LateDeletes, RegistrySlot};
pub use shares::Shares;

use crate::stores::named::{NamedStore, Stores};

/// A store error that prevents the node from starting.
#[derive(Debug, thiserror::Error)]
#[error("store {name:?}: {cause}")]
pub struct StoreOpenError {
    /// The store's configured name.
    pub name: String,
    /// What is wrong with the store.
    pub cause: String,
}

/// Opens the configured stores. Also returns every directory that each store has ever used, because image locations
/// still name the old directory after a move. A configured store on a server is listed without a directory. If
/// `cluster` is given, objects may also be on its other nodes. Blocks.
pub fn open(
    config: &Config,
    known: &StoreRoots,
    data_dir: &DataDir,
    cluster: Option<&Arc<Cluster>>,
    registry: &RegistrySlot,
) -> Result<(Stores, StoreRoots), StoreOpenError> {
    let cluster_id = &data_dir.identity().cluster_id;
    let mut roots = known.clone();
    roots.retain(|_, directories| !directories.is_empty());
    let hung = hung::find_hung_directories(config);
    let mut by_name = BTreeMap::new();
    for store in &config.stores {
        let refused = |cause: anyhow::Error| StoreOpenError {
            name: store.name.clone(),
            cause: cause.to_string(),
        };
        let mut health = Health::default();
        let opened: Arc<dyn Store> = match store.kind.as_str() {
            "file" => {
                reject_missing_known_store_directory(store, known, &hung).map_err(refused)?;
                let known = roots.entry(store.name.clone()).or_default();
                let directories =
                    open_directories(config, store, known, data_dir, &hung).map_err(refused)?;
                let watched = directories.iter().map(|(_, directory)| directory.health());
                health = Health::of_directories(store, watched.collect());
                combine_directories(directories).map_err(refused)?
            }
            "http" => http::open(config, store),
            _ => {
                let late_deletes = LateDeletes {
                    store: store.name.clone(),
                    window: config.workers.reaper.late_delete_window,
                    registry: Arc::clone(registry),
                };
                server::open_fenced_store(store, cluster_id, late_deletes)
                    .map_err(|error| refused(error.into()))?
            }
        };
        roots.entry(store.name.clone()).or_default();
        if store.https_insecure {
            tracing::warn!(
                store = store.name,
                "a store does not verify the certificates of its servers (https_insecure)"
            );
        }

        if opened.capabilities().one_server {
            health = Health::new(store, cluster_id);
        }
        let meter = Arc::<Meter>::default();
        let opened = traced(around(opened, Arc::clone(&meter)), &store.name);
        let for_glance_locations = http::open_for_glance_locations(config, store)
            .map(|driver| traced(around(driver, Arc::clone(&meter)), &store.name));
        let shares = read_store_mount_metadata(store)
            .map_err(|problem| refused(anyhow!("metadata_file {problem}")))?;

        let is_remote = opened.capabilities().is_remote();
        let with_peers = if is_remote { None } else { cluster };
        let elsewhere = with_peers.map(|cluster| {
            let own = Arc::clone(&opened);
            let peers = Arc::new(Arc::clone(cluster));
            Arc::new(ClusteredFileStore::new(
                &store.name,
                own,
                peers,
                store.timeout,
                cluster.request_timeout(),
            ))
        });
        let driver = match &elsewhere {
            Some(clustered) => Arc::clone(clustered) as Arc<dyn Store>,
            None => opened,
        };

        // A directory that hangs is most likely a network share.
        let keep = cache_tiers_for_store(store, is_remote || health.is_hung());
        let trusted = store.cache == StoreCache::Trust;
        health.is_served_in_place = keep == Keep::DiskOnRefetch
            && !trusted
            && store
                .weighted_directories()
                .all(|(path, _)| same_file_system(path, &data_dir.cache()));

        let named = NamedStore {
            shares,
            keep,
            health: Arc::new(health),
            meter,
            trusted,
            description: store.description.clone(),
            weight: store.weight,
            elsewhere,
            for_glance_locations,
            ..NamedStore::new(&store.name, driver, config.cache.max_fills)
        };
        by_name.insert(store.name.clone(), named);
    }

    warn_about_unconfigured_stores(config, known);
    let default = config.stores.iter().find(|store| store.default);
    let stores = Stores {
        by_name,
        default: default.map(|store| store.name.clone()).unwrap_or_default(),
    };
    Ok((stores, roots))
}

/// Returns why a store's `metadata_file` is unusable, or `None` if it is valid or not configured.
pub fn metadata_problem(store: &StoreConfig) -> Option<String> {
    read_store_mount_metadata(store)
        .err()
        .map(|problem| problem.to_string())
}

fn read_store_mount_metadata(store: &StoreConfig) -> anyhow::Result<Shares> {
    let Some(file) = &store.metadata_file else {
        return Ok(Shares::default());
    };
    Shares::read(file, store.weighted_directories().map(|(path, _)| path))
        .map_err(|cause| anyhow!("{}: {cause}", file.display()))
}

/// Decides which cache tiers keep data read from a store.
fn cache_tiers_for_store(store: &StoreConfig, is_remote: bool) -> Keep {
    let near = |(path, _): (&Path, i64)| {
        // Require the store's marker file. Without it, the directory may be a network share that is not mounted yet.
        let is_there = path.join(file::MARKER).exists();
        is_there
            && matches!(
                glimpse_base::disk_space::is_on_network_file_system(path),
                Ok(false)
            )
    };
    match store.cache {
        StoreCache::None => Keep::Memory,
        StoreCache::Trust => Keep::DiskOnRefetch,
        StoreCache::Auto if !is_remote && store.weighted_directories().all(near) => {
            Keep::DiskOnRefetch
        }
        StoreCache::Auto | StoreCache::Pool => Keep::Both,
    }
}

/// Rejects a new or renamed store whose directory is missing although another store has used it, since its disk may not
/// be mounted.
pub fn reject_missing_known_store_directory(
    store: &StoreConfig,
    known: &StoreRoots,
    hung: &[PathBuf],
) -> anyhow::Result<()> {
    let is_lost = |path: &&Path| {
        let was_used = |path: PathBuf| known.values().flatten().any(|root| *root == path);
        !hung.contains(&path.to_path_buf()) && !path.exists() && absolute(path).is_ok_and(was_used)
    };
    let mut directories = store.weighted_directories().map(|(path, _)| path);
    match directories.find(is_lost) {
        Some(path) if !known.contains_key(&store.name) => {
            let dir = path.to_owned();
            Err(NotOurs::Unmarked { dir }.into())
        }
        _ => Ok(()),
    }
}

/// Opens the directories of a file store, and returns them with their weights. Adds them to `roots`, the list of those
/// that the store has ever used. An empty list means a new store.
fn open_directories(
    config: &Config,
    store: &StoreConfig,
    roots: &mut Vec<PathBuf>,
    data_dir: &DataDir,
    hung: &[PathBuf],
) -> anyhow::Result<Vec<(i64, FileStore)>> {
    let before = roots.clone();
    let mut opened = Vec::new();
    for (path, weight) in store.weighted_directories() {
        let directory = open_store_directory(config, store, path, &before, data_dir, hung)?;
        for root in directory.roots() {
            // A new directory that hangs has not been claimed, and must still count as new at the next start.
            if !directory.health().is_hung() && !roots.contains(root) {
                roots.push(root.clone());
            }
        }
        opened.push((weight, directory));
    }
    Ok(opened)
}

fn combine_directories(mut opened: Vec<(i64, FileStore)>) -> anyhow::Result<Arc<dyn Store>> {
    if opened.len() > 1 {
        return Ok(Arc::new(SpreadStore::new(opened)));
    }
    let only = opened.pop().context("the store has no directory")?;
    Ok(Arc::new(only.1))
}

/// Opens one directory of a file store. `roots` lists the directories that the store used before this start.
fn open_store_directory(
    config: &Config,
    store: &StoreConfig,
    path: &Path,
    roots: &[PathBuf],
    data_dir: &DataDir,
    hung: &[PathBuf],
) -> anyhow::Result<FileStore> {
    let mut owner = Owner {
        cluster: data_dir.identity().cluster_id.clone(),
        store: store.name.clone(),
    };
    if hung.contains(&path.to_path_buf()) {
        tracing::error!(
            store = store.name,
            path = %path.display(),
            "a store's directory is not responding; starting without it"
        );
        return Ok(FileStore::open_hung(file::Config {
            owner: Some(owner),
            ..directory_config(store, path, roots, hung)
        })?);
    }

    match owner.claim(path, !roots.is_empty()) {
        Ok(()) => {}
        Err(NotOurs::Other { owner: other, .. }) if is_store_renamed(config, &owner, &other) => {
            tracing::warn!(
                store = store.name,
                before = other.store,
                "a store was renamed; image locations with the old name are updated when they are read"
            );
            owner = other;
        }
        Err(problem @ NotOurs::Other { .. }) => return Err(problem.into()),
        Err(problem) if roots.is_empty() => return Err(problem.into()),
        Err(problem) => {
            tracing::error!(store = store.name, %problem, "a store is closed: uploads to it get 503");
        }
    }
    Ok(FileStore::open(file::Config {
        owner: Some(owner),
        keep_free: bytes_to_keep_free(config, path, data_dir.root()),
        ..directory_config(store, path, roots, hung)
    })?)
}

/// Returns the driver settings for one directory of a file store, leaving `owner` (its cluster and store) unset.
pub fn file_config(
    config: &Config,
    store: &StoreConfig,
    path: &Path,
    roots: &[PathBuf],
    data_dir: &Path,
) -> file::Config {
    file::Config {
        keep_free: bytes_to_keep_free(config, path, data_dir),
        ..directory_config(store, path, roots, &[])
    }
}

/// Returns the part of [`file_config`] that needs no access to `path` or to the `hung` directories.
fn directory_config(
    store: &StoreConfig,
    path: &Path,
    roots: &[PathBuf],
    hung: &[PathBuf],
) -> file::Config {
    // `earlier_roots` lists the paths from which this directory may have moved. Leave out the store's other current
    // directories, because each of those serves its own files.
    let others = store
        .weighted_directories()
        .filter(|(other, _)| *other != path);
    let others: Vec<PathBuf> = others
        .flat_map(|(other, _)| {
            let responds = !hung.contains(&other.to_path_buf());
            [absolute(other)]
                .into_iter()
                .chain(responds.then(|| other.canonicalize()))
        })
        .flatten()
        .collect();
    let earlier = roots.iter().filter(|root| !others.contains(root));
    file::Config {
        path: path.to_owned(),
        owner: None,
        earlier_roots: earlier.cloned().collect(),
        thin_provisioning: store.thin_provisioning,
        file_mode: store.file_mode,
        keep_free: 0,
        threads: store.threads,
        timeout: store.timeout,
    }
}

/// Returns why [`open`] would reject a file store's directory or open it in the closed state, without changing
/// anything. `cluster` is the cluster ID, if there is one yet.
pub fn directory_problem(
    config: &Config,
    store: &StoreConfig,
    path: &Path,
    known: bool,
    cluster: Option<&str>,
) -> Option<NotOurs> {
    let owner = Owner {
        cluster: cluster.unwrap_or_default().to_owned(),
        store: store.name.clone(),
    };
    match owner.claimable(path, known) {
        Err(NotOurs::Other { owner: other, .. }) if is_store_renamed(config, &owner, &other) => {
            None
        }
        result => result.err(),
    }
}

/// Returns whether a directory that is marked as belonging to the store `other` was left by renaming that store. This
/// is assumed if `other` belongs to this cluster and is no longer configured.
fn is_store_renamed(config: &Config, owner: &Owner, other: &Owner) -> bool {
    let configured = |name: &String| config.stores.iter().any(|store| store.name == *name);
    other.cluster == owner.cluster && !configured(&other.store)
}

/// Warns about stores that are no longer configured, whose objects can be neither read nor deleted.
fn warn_about_unconfigured_stores(config: &Config, known: &StoreRoots) {
    for (name, roots) in known {
        if !config.stores.iter().any(|store| store.name == *name) {
            tracing::warn!(
                store = name,
                directories = ?roots,
                "a store from an earlier start is no longer configured: its objects can be neither read nor deleted, \
                 unless another store uses its directory"
            );
        }
    }
}

/// Returns how many bytes writes to `path` must leave free for the data directory.
pub(crate) fn bytes_to_keep_free(config: &Config, path: &Path, data_dir: &Path) -> u64 {
    if same_file_system(path, data_dir) {
        config.node.keep_free
    } else {
        0
    }
}

/// Returns whether two directories, which need not exist yet, are on the same file system.
pub fn same_file_system(a: &Path, b: &Path) -> bool {
    use std::os::unix::fs::MetadataExt as _;
    let device = |path: &Path| {
        let path = absolute(path).ok()?;
        // A missing directory will be created on the file system of its nearest existing ancestor.
        let mut levels = path.ancestors();
        levels.find_map(|level| level.metadata().ok().map(|found| found.dev()))
    };
    // If neither device can be determined, both are `None` and the directories count as sharing a file system. That is
    // the safe assumption, because the store then leaves free space for the data directory.
    device(a) == device(b)
}
