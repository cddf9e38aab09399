//! One store spread over several directories, usually one per disk, like Glance's `filesystem_store_datadirs`. Each
//! object is stored whole in the first directory that has room for it.
//!
//! Each directory rejects a key that it already has, but the other directories are checked only when an upload starts.
//! Two uploads of the same key must therefore not start at the same time. Callers ensure this with the upload lease.

use std::{cmp::Reverse, ops::Range, path::PathBuf};

use async_trait::async_trait;
use futures_util::{
    StreamExt as _,
    stream::{self, BoxStream},
};

use super::FileStore;
use crate::{Capabilities, Listed, Pieces, Result, Stat, Store, StoreError, Write};

/// A file store that spans several directories.
pub struct SpreadStore {
    /// The directories and their weights, highest weight first.
    directories: Vec<(i64, FileStore)>,
}

impl SpreadStore {
    /// Creates a store from directories and their weights. Higher weights are filled first. Among equal weights, the
    /// directory with the most free space is preferred. A directory with a fault comes last.
    pub fn new(mut directories: Vec<(i64, FileStore)>) -> Self {
        directories.sort_by_key(|(weight, _)| Reverse(*weight));
        Self { directories }
    }

    fn stores(&self) -> impl Iterator<Item = &FileStore> {
        self.directories.iter().map(|(_, store)| store)
    }

    /// Returns the directories in the order in which an upload should try them.
    async fn rank_directories_for_upload(&self) -> Vec<&FileStore> {
        let mut ranked = Vec::new();
        for (weight, store) in &self.directories {
            // A directory with a fault ranks last. Its error surfaces if a write is attempted.
            let is_healthy = store.health.fault().is_none();
            let free = store
                .run_after_owner_check(&store.health.reads, |disk| disk.free())
                .await
                .unwrap_or(0);
            ranked.push((Reverse((is_healthy, *weight, free)), store));
        }
        ranked.sort_by_key(|(rank, _)| *rank);
        ranked.into_iter().map(|(_, store)| store).collect()
    }

    /// Returns the directory that a location URL refers to. After a store was moved, several can match the URL. In that
    /// case, prefers the first that has the object, and otherwise returns the first match.
    async fn find_directory_for_url(&self, url: &str) -> Result<&FileStore> {
        let mut matching = Vec::from_iter(self.stores());
        matching.retain(|store| store.locations.key_from_url(url).is_ok());
        if matching.len() > 1 {
            for store in &matching {
                if store.stat(url).await.is_ok() {
                    return Ok(store);
                }
            }
        }
        // The object may be in a directory that hangs, so another one must not report it missing.
        matching.sort_by_key(|store| !store.health.is_hung());
        matching.first().copied().ok_or(StoreError::BadLocation)
    }
}

#[async_trait]
impl Store for SpreadStore {
    fn kind(&self) -> &'static str {
        "file"
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities {
            writable: true,
            random_access: true,
            thin: self.stores().all(|store| store.capabilities().thin),
            ..Capabilities::default()
        }
    }

    fn problem(&self) -> Option<String> {
        let problems: Vec<String> = self.stores().filter_map(FileStore::problem).collect();
        (!problems.is_empty()).then(|| problems.join("; "))
    }

    fn urls(&self, key: &str) -> Result<Vec<String>> {
        self.stores().map(|store| store.url(key)).collect()
    }

    fn object_name(&self, url: &str) -> Option<String> {
        self.stores().find_map(|store| store.object_name(url))
    }

    async fn put(&self, key: &str, size: Option<u64>) -> Result<Box<dyn Write>> {
        for (_, store) in &self.directories {
            if store.stat(&store.url(key)?).await.is_ok() {
                return Err(StoreError::Exists);
            }
        }
        let mut last_error = StoreError::Full;
        for store in self.rank_directories_for_upload().await {
            match store.put(key, size).await {
                Ok(write) => return Ok(write),
                Err(conflict @ (StoreError::Exists | StoreError::BadLocation)) => {
                    return Err(conflict);
                }
                // The next directory may have room, or be available.
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    async fn get(&self, url: &str, range: Range<u64>) -> Result<Pieces> {
        self.find_directory_for_url(url)
            .await?
            .get(url, range)
            .await
    }

    async fn stat(&self, url: &str) -> Result<Stat> {
        self.find_directory_for_url(url).await?.stat(url).await
    }

    async fn file_path(&self, url: &str) -> Option<PathBuf> {
        self.find_directory_for_url(url)
            .await
            .ok()?
            .file_path(url)
            .await
    }

    async fn link(&self, url: &str, key: &str) -> Result<()> {
        self.find_directory_for_url(url).await?.link(url, key).await
    }

    async fn delete(&self, url: &str) -> Result<()> {
        self.find_directory_for_url(url).await?.delete(url).await
    }

    async fn list(&self) -> Result<BoxStream<'static, Result<Listed>>> {
        let mut listed = Vec::new();
        for (_, store) in &self.directories {
            listed.push(store.list().await?);
        }
        Ok(stream::iter(listed).flatten().boxed())
    }

    async fn remove_unfinished(&self) -> Result<u64> {
        let mut removed = 0;
        let mut last_error = None;
        for (_, store) in &self.directories {
            match store.remove_unfinished().await {
                Ok(count) => removed += count,
                Err(error) => last_error = Some(error),
            }
        }
        last_error.map_or(Ok(removed), Err)
    }
}
