//! The context in which the workers of a simulated node run.

use std::{collections::BTreeSet, future::ready, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use glimpse_cache::{ChunkName, ChunkRef, Manifest};
use glimpse_config::WorkersConfig;
use glimpse_data::{
    copies::policy::CopyPolicy,
    manifests::ManifestError,
    stores::named::{NamedStore, Stores},
    testing::named_store,
};
use glimpse_model::{image::Image, import::STAGING};
use glimpse_registry::Registry;
use glimpse_store::{Store, StoreError};

use super::host::LEASE;
use crate::{
    copies::{
        machine::chunk_digest,
        storage_context::{Machine, StorageContext},
    },
    framework::singleton_lease::DeploymentKind,
};

/// Returns the context of a node, whose fields each scenario adjusts. A node without a name is standalone. The first
/// store is the default one.
pub(super) fn context(
    registry: &Registry,
    name: Option<&str>,
    stores: Vec<NamedStore>,
    staging: Arc<dyn Store>,
) -> StorageContext {
    StorageContext {
        registry: registry.clone(),
        stores: Stores {
            default: stores[0].name.clone(),
            by_name: stores
                .into_iter()
                .map(|store| (store.name.clone(), store))
                .collect(),
        },
        staging: named_store(STAGING, staging),
        node: name.map(str::to_owned),
        zone: String::new(),
        deployment: match name {
            Some(_) => DeploymentKind::Cluster,
            None => DeploymentKind::Standalone,
        },
        config: WorkersConfig::default(),
        placement: CopyPolicy::default(),
        upload_lease: LEASE,
        hold_ttl: Duration::ZERO,
        keeps_complete_orphans: false,
        metrics: Arc::default(),
        worker_state: Arc::default(),
        machine: Box::new(BareMachine(registry.node())),
    }
}

/// A machine without manifests, cache or spool. Its one disk is named after the Raft ID of its node.
struct BareMachine(u64);

impl Machine for BareMachine {
    fn chunk_digest(&self, chunk: Vec<Bytes>) -> BoxFuture<'static, Result<ChunkRef, StoreError>> {
        Box::pin(ready(Ok(chunk_digest(&chunk))))
    }

    fn manifest<'a>(&'a self, _: &'a Arc<Image>) -> BoxFuture<'a, Result<Manifest, ManifestError>> {
        Box::pin(async move { Err(ManifestError::Missing) })
    }

    fn local_manifest<'a>(&'a self, _: &'a Image) -> BoxFuture<'a, Option<Manifest>> {
        Box::pin(async move { None })
    }

    fn cached_chunk<'a>(
        &'a self,
        _: ChunkName,
        _: u32,
        _: &'a [u64],
    ) -> BoxFuture<'a, Option<Vec<Bytes>>> {
        Box::pin(async move { None })
    }

    fn disks<'a>(&'a self, _: &'a str) -> BoxFuture<'a, BTreeSet<String>> {
        Box::pin(async move { [self.0.to_string()].into() })
    }

    fn spool(&self, _: bool) -> BoxFuture<'_, Result<Option<Arc<dyn Store>>, StoreError>> {
        Box::pin(async move { Ok(None) })
    }
}
