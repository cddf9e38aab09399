//! Opens the configured stores for `glimpse store`, whether or not a node is running. Opening a store here creates no
//! directory, takes no lock and writes no ownership marker.

use std::{path::Path, sync::Arc};

use glimpse_base::data_dir::DataDir;
use glimpse_config::{Config, StoreConfig};
use glimpse_data::stores::{self, health, server};
use glimpse_model::import::STAGING;
use glimpse_store::{
    Store, StoreError,
    file::{self, FileStore},
};

/// The owner name under which `glimpse store` writes objects. A node uses its cluster ID, so it never mistakes these
/// objects for its own.
const OWNER: &str = "check";

/// A store to inspect. A file store has one of these per directory, because each directory can fail independently.
pub(super) struct OpenedStore {
    pub(super) config: StoreConfig,
    /// A description of where the store is, without credentials.
    pub(super) description: String,
    /// The driver, or the error from opening it.
    pub(super) store: Result<Arc<dyn Store>, StoreError>,
}

impl OpenedStore {
    /// Opens a configured store, once per directory if it has several. Blocks.
    pub(super) fn open_all(config: &Config, store: &StoreConfig) -> Vec<Self> {
        let store = &StoreConfig {
            // Always use a timeout, even for local disks, because the operator is waiting.
            timeout: Some(store.remote_timeout()),
            // Upload one part at a time, so that a rejected part fails the call that wrote it rather than a later one.
            parallel_parts: 1,
            ..store.clone()
        };
        let describe = |description, opened| Self {
            config: store.clone(),
            description,
            store: opened,
        };
        let StoreConfig { rbd, s3, swift, .. } = store;
        let description = match store.kind.as_str() {
            "rbd" if rbd.ceph_conf.is_empty() => format!("pool {}", rbd.pool),
            "rbd" => format!("pool {} of {}", rbd.pool, rbd.ceph_conf),
            "s3" => format!("bucket {} at {}", s3.bucket, s3.endpoint),
            "swift" if swift.multi_tenant => format!(
                "containers {}_* of each project via {}",
                swift.container, swift.auth_url
            ),
            "swift" => format!("container {} via {}", swift.container, swift.auth_url),
            "http" => {
                let opened = Ok(stores::http::open(config, store));
                return vec![describe("any server".to_owned(), opened)];
            }
            _ => {
                let directories = store.weighted_directories().map(|(path, _)| {
                    let opened = open_store_directory(config, store, path);
                    describe(path.display().to_string(), opened)
                });
                return directories.collect();
            }
        };
        vec![describe(description, server::open(store, OWNER))]
    }

    /// Opens the staging directory for reading.
    pub(super) fn open_staging(config: &Config) -> Self {
        let path = &config.import.staging_dir;
        let store = if path.is_dir() {
            FileStore::open(file::Config::new(path)).map(|files| Arc::new(files) as _)
        } else {
            Err(StoreError::unavailable("its directory does not exist"))
        };
        Self {
            config: StoreConfig {
                name: STAGING.to_owned(),
                ..StoreConfig::default()
            },
            description: path.display().to_string(),
            store,
        }
    }

    /// Probes whether the store responds. Returns `None` for a read-only store, which has no server or directory of its
    /// own.
    pub(super) async fn probe(&self) -> Option<Result<(), StoreError>> {
        let timeout = self.config.timeout.unwrap_or_default();
        match &self.store {
            Ok(store) if !store.capabilities().writable => None,
            Ok(store) => Some(health::probe(store.as_ref(), timeout).await),
            Err(error) => Some(Err(error.clone())),
        }
    }
}

/// Opens a store directory. Fails unless it exists and the node either owns it or would claim it.
fn open_store_directory(
    config: &Config,
    store: &StoreConfig,
    path: &Path,
) -> Result<Arc<dyn Store>, StoreError> {
    let data_dir = &config.node.data_dir;
    let data = DataDir::inspect(data_dir).map_err(StoreError::unavailable)?;
    let (identity, roots) = data.unzip();
    let cluster = identity.map(|identity| identity.cluster_id);
    let roots = roots.and_then(|mut all| all.remove(&store.name));
    if let Some(problem) =
        stores::directory_problem(config, store, path, roots.is_some(), cluster.as_deref())
    {
        return Err(StoreError::unavailable(problem));
    }
    if !path.is_dir() {
        let why = "its directory does not exist yet; the node creates it when it first starts";
        return Err(StoreError::unavailable(why));
    }
    let settings = stores::file_config(config, store, path, &roots.unwrap_or_default(), data_dir);
    Ok(Arc::new(FileStore::open(settings)?))
}
