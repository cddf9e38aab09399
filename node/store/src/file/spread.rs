//! One store in several directories, mostly of a disk each (image-api 7.2, `filesystem_store_datadirs`):
//! an object goes whole into the first of them that has room for it.
//!
//! Each directory refuses a key that it has. Across them that is only looked at when an object is begun, so
//! writers of one key must not begin at the same time: callers see to that, by the lease of an upload.

use std::{cmp::Reverse, ops::Range};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{
    StreamExt as _,
    stream::{self, BoxStream},
};

use super::FileStore;
use crate::{Capabilities, Listed, Result, Stat, Store, StoreError, Write};

/// A store in several directories.
pub struct SpreadStore {
    /// With their weights, the highest first.
    directories: Vec<(i64, FileStore)>,
}

impl SpreadStore {
    /// Over these directories, each with its weight: higher ones are filled first, those of one weight as
    /// they have room.
    pub fn new(mut directories: Vec<(i64, FileStore)>) -> Self {
        directories.sort_by_key(|(weight, _)| Reverse(*weight));
        Self { directories }
    }

    /// In the order in which they are to be filled now.
    async fn by_room(&self) -> Vec<&FileStore> {
        let mut ranked = Vec::new();
        for (weight, files) in &self.directories {
            // One that does not answer comes last of its weight, and says why when it is asked to write.
            let free = files.free().await.unwrap_or(0);
            ranked.push((Reverse((*weight, free)), files));
        }
        ranked.sort_by_key(|(rank, _)| *rank);
        ranked.into_iter().map(|(_, files)| files).collect()
    }

    /// The directory that a URL is about. Where a store was moved, several can be meant: then the first one
    /// that has the object, or any.
    async fn holder(&self, url: &str) -> Result<&FileStore> {
        let all = self.directories.iter().map(|(_, files)| files);
        let meant: Vec<_> = all
            .filter(|files| files.locations.key(url).is_ok())
            .collect();
        if meant.len() > 1 {
            for files in &meant {
                if files.stat(url).await.is_ok() {
                    return Ok(files);
                }
            }
        }
        meant.first().copied().ok_or(StoreError::BadLocation)
    }
}

#[async_trait]
impl Store for SpreadStore {
    fn kind(&self) -> &'static str {
        "file"
    }

    fn capabilities(&self) -> Capabilities {
        let all = self.directories.iter().map(|(_, files)| files);
        Capabilities {
            writable: true,
            random_access: true,
            thin: all.map(Store::capabilities).all(|each| each.thin),
            ..Capabilities::default()
        }
    }

    fn problem(&self) -> Option<String> {
        let all = self.directories.iter();
        let problems: Vec<String> = all.filter_map(|(_, files)| files.problem()).collect();
        (!problems.is_empty()).then(|| problems.join("; "))
    }

    fn urls(&self, key: &str) -> Result<Vec<String>> {
        let all = self.directories.iter();
        all.map(|(_, files)| files.url(key)).collect()
    }

    async fn put(&self, key: &str, size: Option<u64>) -> Result<Box<dyn Write>> {
        for (_, files) in &self.directories {
            if files.stat(&files.url(key)?).await.is_ok() {
                return Err(StoreError::Exists);
            }
        }
        let mut failed = StoreError::Full;
        for files in self.by_room().await {
            match files.put(key, size).await {
                Ok(write) => return Ok(write),
                Err(refused @ (StoreError::Exists | StoreError::BadLocation)) => {
                    return Err(refused);
                }
                // The next one may have room, or be there.
                Err(error) => failed = error,
            }
        }
        Err(failed)
    }

    async fn get(&self, url: &str, range: Range<u64>) -> Result<BoxStream<'static, Result<Bytes>>> {
        self.holder(url).await?.get(url, range).await
    }

    async fn stat(&self, url: &str) -> Result<Stat> {
        self.holder(url).await?.stat(url).await
    }

    async fn link(&self, url: &str, key: &str) -> Result<()> {
        self.holder(url).await?.link(url, key).await
    }

    async fn delete(&self, url: &str) -> Result<()> {
        self.holder(url).await?.delete(url).await
    }

    async fn list(&self) -> Result<BoxStream<'static, Result<Listed>>> {
        let mut listed = Vec::new();
        for (_, files) in &self.directories {
            listed.push(files.list().await?);
        }
        Ok(stream::iter(listed).flatten().boxed())
    }

    async fn remove_unfinished(&self) -> Result<u64> {
        let (mut removed, mut failed) = (0, None);
        for (_, files) in &self.directories {
            match files.remove_unfinished().await {
                Ok(more) => removed += more,
                Err(error) => failed = Some(error),
            }
        }
        failed.map_or(Ok(removed), Err)
    }
}
