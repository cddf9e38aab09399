//! The file store and the manifests on one simulated node's disk. All nodes use the same path, so the copies of an
//! image have the same URL.

use std::{ops::Range, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use glimpse_base::ImageId;
use glimpse_data::stores::objects::{CommitFailure, CommitLeftover};
use glimpse_store::{Capabilities, Listed, Pieces, Result, Stat, Store, StoreError, Stored, Write};
use rand::RngExt as _;
use tokio::time::sleep;

use super::state::SimDisks;

const DIRECTORY: &str = "file:///images/";

/// One node's directory of the store.
#[derive(Clone)]
pub(super) struct DiskStore {
    pub(super) disks: SimDisks,
    pub(super) node: u64,
}

impl DiskStore {
    /// Makes the manifest and then the object durable, and returns the object's URL.
    pub(super) async fn finish(
        &self,
        writer: Box<dyn Write>,
        manifest: [u8; 32],
    ) -> Result<String, CommitFailure> {
        self.wait_for_disk().await;
        self.disks.lock().disk(self.node).manifests.insert(manifest);
        let stored = writer.finish().await.map_err(|error| CommitFailure {
            left: if matches!(error, StoreError::Exists) {
                CommitLeftover::Nothing
            } else {
                CommitLeftover::Perhaps
            },
            broken: error.into(),
        })?;
        Ok(stored.url)
    }

    async fn wait_for_disk(&self) {
        let takes = self.disks.lock().rng.random_range(1..4);
        sleep(Duration::from_millis(takes)).await;
    }

    fn fail_sometimes(&self, chance: f64) -> Result<()> {
        if self.disks.lock().rng.random_bool(chance) {
            Err(StoreError::unavailable("the disk reports an error"))
        } else {
            Ok(())
        }
    }

    async fn read(&self, url: &str) -> Result<Bytes> {
        self.wait_for_disk().await;
        let mut state = self.disks.lock();
        let data = state.disk(self.node).objects.get(&parse_image_id(url)?);
        data.cloned().ok_or(StoreError::NotFound)
    }
}

fn parse_image_id(url: &str) -> Result<ImageId> {
    let id = url.strip_prefix(DIRECTORY).and_then(|key| key.parse().ok());
    id.ok_or(StoreError::BadLocation)
}

#[async_trait]
impl Store for DiskStore {
    fn kind(&self) -> &'static str {
        "simulated"
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities {
            writable: true,
            random_access: true,
            ..Capabilities::default()
        }
    }

    fn urls(&self, key: &str) -> Result<Vec<String>> {
        Ok(vec![format!("{DIRECTORY}{key}")])
    }

    async fn put(&self, key: &str, _size: Option<u64>) -> Result<Box<dyn Write>> {
        self.wait_for_disk().await;
        self.fail_sometimes(0.02)?;
        Ok(Box::new(DiskWriter {
            store: self.clone(),
            url: format!("{DIRECTORY}{key}"),
            data: Vec::new(),
        }))
    }

    async fn get(&self, url: &str, range: Range<u64>) -> Result<Pieces> {
        let data = self.read(url).await?;
        let piece = data.slice(range.start as usize..range.end as usize);
        Ok(stream::iter([Ok(piece)]).boxed())
    }

    async fn stat(&self, url: &str) -> Result<Stat> {
        Ok(Stat {
            size: self.read(url).await?.len() as u64,
            foreign: false,
            ..Stat::default()
        })
    }

    async fn delete(&self, url: &str) -> Result<()> {
        self.wait_for_disk().await;
        let id = parse_image_id(url)?;
        let mut state = self.disks.lock();
        let disk = state.disk(self.node);
        disk.abandoned.remove(&id);
        disk.objects
            .remove(&id)
            .map(drop)
            .ok_or(StoreError::NotFound)
    }

    async fn list(&self) -> Result<stream::BoxStream<'static, Result<Listed>>> {
        Err(StoreError::Unsupported("listing objects"))
    }
}

struct DiskWriter {
    store: DiskStore,
    url: String,
    data: Vec<u8>,
}

#[async_trait]
impl Write for DiskWriter {
    async fn write(&mut self, data: Bytes) -> Result<()> {
        self.store.wait_for_disk().await;
        self.data.extend_from_slice(&data);
        self.store.fail_sometimes(0.01)
    }

    async fn finish(self: Box<Self>) -> Result<Stored> {
        let Self { store, url, data } = *self;
        store.wait_for_disk().await;
        let id = parse_image_id(&url)?;
        let size = data.len() as u64;
        if store
            .disks
            .lock()
            .disk(store.node)
            .objects
            .contains_key(&id)
        {
            return Err(StoreError::Exists);
        }
        let data = Bytes::from(data);
        store.disks.lock().disk(store.node).objects.insert(id, data);
        // Fail although the object is in place, as when the sync of the directory fails.
        store.fail_sometimes(0.1)?;
        Ok(Stored { url, size })
    }

    async fn abort(self: Box<Self>) -> Result<()> {
        Ok(())
    }
}
