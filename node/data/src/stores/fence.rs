//! Prevents a cluster from modifying an RBD, S3 or Swift store after a restore has handed it to another cluster.
//!
//! The new cluster only reads the store until the restore is confirmed. The confirmation writes a fence: a small object
//! whose key names the old cluster and whose content is the ID of the new one.
//!
//! A node checks for its own cluster's fence before each upload and delete, and in each health probe.

use std::{path::Path, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use glimpse_base::disk_space::is_on_network_file_system;
use glimpse_registry::restoring;
use glimpse_store::{
    Result, Store, StoreError,
    layers::{Call, Layer, Operation},
};
use uuid::Uuid;

use super::{late_deletes::RegistrySlot, same_file_system};

/// Maximum number of fence objects that a restore follows, from each replaced cluster to the one restored from it.
const MAX_SUCCESSORS: usize = 64;

/// Returns the key of the object that bars a cluster from changing the store. It starts with the nil UUID so that Swift
/// stores it in one of the image containers.
fn fence_key(cluster_id: &str) -> String {
    format!("{}-fence-{cluster_id}", Uuid::nil())
}

/// Returns the URL of the fence object that bars a cluster from changing the store, if there is one.
pub async fn find(store: &dyn Store, cluster_id: &str) -> Result<Option<String>> {
    for url in store.urls(&fence_key(cluster_id))? {
        match store.stat(&url).await {
            Ok(_) => return Ok(Some(url)),
            Err(StoreError::NotFound) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

/// Fails if a restore has handed the store from this cluster to another, or if the store cannot be queried.
pub(super) async fn ensure_not_fenced(store: &dyn Store, cluster_id: &str) -> Result<()> {
    match find(store, cluster_id).await? {
        None => Ok(()),
        Some(_) => Err(StoreError::unavailable(format!(
            "a restore has assigned the store to another cluster; to use it here again, stop that cluster and delete \
             the object {}",
            fence_key(cluster_id)
        ))),
    }
}

/// Returns the cluster to which a restore has handed the store from this one.
async fn find_successor(store: &dyn Store, cluster_id: &str) -> Result<Option<String>> {
    let Some(url) = find(store, cluster_id).await? else {
        return Ok(None);
    };
    let id = 0..uuid::fmt::Hyphenated::LENGTH as u64;
    let pieces: Vec<Bytes> = store.get(&url, id).await?.try_collect().await?;
    Ok(Some(String::from_utf8_lossy(&pieces.concat()).into_owned()))
}

/// Returns true if `old` is the cluster `new`, or if restores have handed the store from `old` to `new`.
pub async fn is_same_or_replaced_by(store: &dyn Store, old: &str, new: &str) -> Result<bool> {
    let mut cluster = old.to_owned();
    for _ in 0..MAX_SUCCESSORS {
        if cluster == new {
            return Ok(true);
        }
        match find_successor(store, &cluster).await? {
            Some(successor) => cluster = successor,
            None => break,
        }
    }
    Ok(false)
}

/// Hands the store to the restored cluster `new`, by writing a fence object that bars the cluster `old` from changing
/// it. Clusters that earlier restores made from `old` are barred too.
pub async fn write_fence(store: &dyn Store, old: &str, new: &str) -> Result<()> {
    let mut fenced = old.to_owned();
    for _ in 0..MAX_SUCCESSORS {
        if fenced == new {
            return Ok(());
        }
        let Some(successor) = find_successor(store, &fenced).await? else {
            let mut writer = store
                .put(&fence_key(&fenced), Some(new.len() as u64))
                .await?;
            writer.write(Bytes::from(new.to_owned())).await?;
            return writer.finish().await.map(drop);
        };
        fenced = successor;
    }
    Err(StoreError::Unsupported(
        "the store has too many fence objects: delete those of clusters that no longer exist",
    ))
}

/// Returns true unless a store's directory is known to be local, or is part of this node's data directory. A share
/// that is mounted or linked there is not part of it. Blocks.
pub fn may_be_shared(directory: &Path, data_dir: &Path) -> bool {
    if let (Ok(inner), Ok(outer)) = (directory.canonicalize(), data_dir.canonicalize())
        && inner.starts_with(outer)
        && same_file_system(directory, data_dir)
    {
        return false;
    }
    is_on_network_file_system(directory).unwrap_or(true)
}

/// A store layer that refuses uploads and deletes while the store belongs to another cluster.
pub(super) struct Fence {
    pub(super) driver: Arc<dyn Store>,
    pub(super) cluster_id: String,
    pub(super) registry: RegistrySlot,
}

#[async_trait]
impl Layer for Fence {
    async fn once<T: Send>(&self, operation: Operation, call: Call<'_, T>) -> Result<T> {
        if matches!(operation, Operation::Put | Operation::Delete) {
            if self.registry.get().is_some_and(restoring::is_unconfirmed) {
                return Err(StoreError::unavailable(restoring::UNCONFIRMED_REASON));
            }
            ensure_not_fenced(self.driver.as_ref(), &self.cluster_id).await?;
        }
        call.await
    }
}
