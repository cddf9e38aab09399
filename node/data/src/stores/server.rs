//! Opens a server-based store, wrapping its driver in the concurrency limit, timeout and retry layers.

use std::sync::Arc;

use glimpse_config::StoreConfig;
use glimpse_store::remote::Settings;
use glimpse_store::{
    Store, StoreError,
    layers::{Deadline, Limit, around, guarded},
    rbd::RbdStore,
    s3::S3Store,
    swift::{SwiftStore, TenantStore},
};

use super::{fence::Fence, late_deletes::LateDeletes};

/// Opens a store without contacting its server, so that an outage cannot prevent a node from starting. `cluster` is the
/// ID of the cluster that will own the objects written. Blocks.
pub fn open(store: &StoreConfig, cluster: &str) -> Result<Arc<dyn Store>, StoreError> {
    open_layered_store(store, cluster, |driver| driver)
}

/// Opens a store as [`open`] does, and adds two layers that keep a running node from destroying data: `Fence` and
/// `LateDeletes`. Each retry passes through them.
pub(super) fn open_fenced_store(
    store: &StoreConfig,
    cluster: &str,
    late_deletes: LateDeletes,
) -> Result<Arc<dyn Store>, StoreError> {
    open_layered_store(store, cluster, |driver| {
        let fence = Fence {
            driver: Arc::clone(&driver),
            cluster_id: cluster.to_owned(),
            registry: Arc::clone(&late_deletes.registry),
        };
        around(around(driver, Arc::new(late_deletes)), Arc::new(fence))
    })
}

fn open_layered_store(
    store: &StoreConfig,
    cluster: &str,
    layers: impl FnOnce(Arc<dyn Store>) -> Arc<dyn Store>,
) -> Result<Arc<dyn Store>, StoreError> {
    // Mark written objects with the store's name as well as the cluster. If two stores are the same bucket or pool
    // under different spellings, neither then cleans up the other's objects.
    let settings = Settings::new(store, &format!("{cluster}/{}", store.name));
    let deadline = Deadline(settings.timeout);
    let retry = settings.retry;
    let driver: Arc<dyn Store> = match store.kind.as_str() {
        "rbd" => Arc::new(RbdStore::open(store.rbd.clone(), settings)),
        "s3" => Arc::new(S3Store::open(store.s3.clone(), settings)?),
        "swift" if store.swift.multi_tenant => {
            Arc::new(TenantStore::open(store.swift.clone(), settings)?)
        }
        "swift" => Arc::new(SwiftStore::open(store.swift.clone(), settings)?),
        _ => return Err(StoreError::Unsupported("the store type is not supported")),
    };
    let limit = Limit::new(store.concurrent_calls);
    Ok(guarded(layers(driver), limit, deadline, retry))
}
