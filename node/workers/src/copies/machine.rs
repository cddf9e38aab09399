//! Builds the [`StorageContext`] of a real node, as opposed to a simulated one.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use glimpse_base::concurrency::spawn_blocking;
use glimpse_cache::{ChunkName, ChunkRef, Manifest};
use glimpse_data::{
    copies::{directories::directory_ids, policy::CopyPolicy},
    manifests::{ManifestError, get_or_build_uncached},
    peers,
    services::Services,
};
use glimpse_model::image::Image;
use glimpse_store::{
    Store, StoreError,
    file::{self, FileStore},
};

use crate::{
    copies::storage_context::{Machine, StorageContext},
    framework::{cpu_throttle, member_faults::MemberFaults, singleton_lease::DeploymentKind},
};

/// The directory below `node.data_dir` for the spool, which holds an image while its only copy is being replaced.
const SPOOL_DIR: &str = "spool";

impl StorageContext {
    /// Creates the worker context for a node.
    pub fn from_services(services: &Arc<Services>) -> Arc<Self> {
        let config = &services.config;
        Arc::new(Self {
            registry: services.registry.clone(),
            stores: services.stores.clone(),
            staging: services.staging.named.clone(),
            node: services.cluster.as_ref().map(|_| config.node.name.clone()),
            deployment: DeploymentKind::from_config(config),
            config: config.workers.clone(),
            zone: config.node.zone.clone(),
            placement: CopyPolicy::from_config(config),
            upload_lease: config.limits.upload_lease,
            hold_ttl: config.api.hold_ttl,
            keeps_complete_orphans: config.glance.is_some(),
            metrics: Arc::clone(&services.metrics),
            worker_state: Arc::clone(&services.data.workers),
            machine: Box::new(Arc::clone(services)),
        })
    }
}

/// Hashes one chunk of image data, and returns the entry that a manifest would have for it.
pub(crate) fn chunk_digest(chunk: &[Bytes]) -> ChunkRef {
    let mut builder = glimpse_cache::ManifestBuilder::new();
    chunk.iter().for_each(|piece| builder.update(piece));
    builder.finish().chunk(0)
}

impl Machine for Arc<Services> {
    fn shares_database(&self) -> bool {
        self.config.registry.is_database()
    }

    fn unreachable_nodes(&self) -> Vec<String> {
        let cluster = self.cluster.as_ref();
        cluster.map_or_else(Vec::new, |cluster| cluster.unreachable_peers())
    }

    fn unreadable_directories(&self) -> Vec<(String, String)> {
        let cluster = self.cluster.as_ref();
        let mut members = cluster
            .map(|cluster| cluster.peer_faults())
            .unwrap_or_default();
        members.insert(self.config.node.name.clone(), self.faults().list());

        let mut directories = Vec::new();
        for store in self
            .config
            .stores
            .iter()
            .filter(|store| store.kind == "file")
        {
            for (node, faults) in &members {
                if faults
                    .iter()
                    .any(|fault| fault.prevents_reads_of(&store.name))
                {
                    directories.push((node.clone(), store.name.clone()));
                }
            }
        }
        directories
    }

    fn member_faults(&self) -> MemberFaults {
        MemberFaults::read(self)
    }

    fn chunk_digest(&self, chunk: Vec<Bytes>) -> BoxFuture<'static, Result<ChunkRef, StoreError>> {
        let hashing = cpu_throttle::spawn_blocking_metered(move || chunk_digest(&chunk));
        Box::pin(async { hashing.await.map_err(StoreError::unavailable) })
    }

    fn manifest<'a>(
        &'a self,
        image: &'a Arc<Image>,
    ) -> BoxFuture<'a, Result<Manifest, ManifestError>> {
        Box::pin(async move {
            let known = get_or_build_uncached(self, image).await;
            Ok(known?.manifest.clone())
        })
    }

    fn local_manifest<'a>(&'a self, image: &'a Image) -> BoxFuture<'a, Option<Manifest>> {
        Box::pin(async move {
            let reference = image.manifest.as_ref()?;
            let known = self.data.manifests.get(reference, self);
            Some(known.await.ok()?.manifest.clone())
        })
    }

    fn cached_chunk<'a>(
        &'a self,
        name: ChunkName,
        length: u32,
        nodes: &'a [u64],
    ) -> BoxFuture<'a, Option<Vec<Bytes>>> {
        Box::pin(
            async move { peers::chunk_client::find_in_caches(self, name, length, nodes).await },
        )
    }

    fn disks<'a>(&'a self, store: &'a str) -> BoxFuture<'a, BTreeSet<String>> {
        Box::pin(directory_ids(&self.plane, store))
    }

    fn has_torn_write(&self) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let services = Arc::clone(self);
            !matches!(spawn_blocking(move || services.torn_writes()).await, Ok(Ok(files)) if files.is_empty())
        })
    }

    fn spool(&self, is_needed: bool) -> BoxFuture<'_, Result<Option<Arc<dyn Store>>, StoreError>> {
        Box::pin(async move {
            let config = file::Config {
                file_mode: Some(0o600),
                thin_provisioning: true,
                keep_free: self.config.node.keep_free,
                ..file::Config::new(self.config.node.data_dir.join(SPOOL_DIR))
            };
            let opening = spawn_blocking(move || {
                if is_needed || config.path.exists() {
                    Ok(Some(Arc::new(FileStore::open(config)?) as Arc<dyn Store>))
                } else {
                    Ok(None)
                }
            });
            opening.await.map_err(StoreError::unavailable)?
        })
    }
}
