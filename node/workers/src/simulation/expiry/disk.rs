//! A directory in memory whose reads can fail.

use std::{
    collections::BTreeMap,
    io,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use glimpse_store::{Capabilities, Listed, Pieces, Result, Stat, Store, StoreError, Write};
use parking_lot::Mutex;

const DIRECTORY: &str = "file:///images/";
const EIO: i32 = 5;

#[derive(Clone, Default)]
pub(super) struct Disk {
    objects: Arc<Mutex<BTreeMap<String, Bytes>>>,
    is_failing: Arc<AtomicBool>,
}

impl Disk {
    /// Stores an object, and returns its URL.
    pub(super) fn insert(&self, key: &str, data: Bytes) -> String {
        self.objects.lock().insert(key.to_owned(), data);
        format!("{DIRECTORY}{key}")
    }

    pub(super) fn contains(&self, key: &str) -> bool {
        self.objects.lock().contains_key(key)
    }

    pub(super) fn set_failing(&self, is_failing: bool) {
        self.is_failing.store(is_failing, Ordering::Relaxed);
    }

    fn read(&self, url: &str) -> Result<Bytes> {
        if self.is_failing.load(Ordering::Relaxed) {
            return Err(StoreError::from_io(&io::Error::from_raw_os_error(EIO)));
        }
        let data = self
            .objects
            .lock()
            .get(url.trim_start_matches(DIRECTORY))
            .cloned();
        data.ok_or(StoreError::NotFound)
    }
}

#[async_trait]
impl Store for Disk {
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

    async fn put(&self, _key: &str, _size: Option<u64>) -> Result<Box<dyn Write>> {
        Err(StoreError::Unsupported("writing objects"))
    }

    async fn get(&self, url: &str, range: Range<u64>) -> Result<Pieces> {
        let piece = self
            .read(url)
            .map(|data| data.slice(range.start as usize..range.end as usize));
        Ok(stream::iter([piece]).boxed())
    }

    async fn stat(&self, url: &str) -> Result<Stat> {
        Ok(Stat {
            size: self.read(url)?.len() as u64,
            foreign: false,
            ..Stat::default()
        })
    }

    async fn delete(&self, url: &str) -> Result<()> {
        let removed = self
            .objects
            .lock()
            .remove(url.trim_start_matches(DIRECTORY));
        removed.map(drop).ok_or(StoreError::NotFound)
    }

    async fn list(&self) -> Result<stream::BoxStream<'static, Result<Listed>>> {
        let objects = self.objects.lock().clone();
        let listed = objects.into_iter().map(|(key, data)| {
            Ok(Listed {
                url: format!("{DIRECTORY}{key}"),
                size: data.len() as u64,
                key,
            })
        });
        Ok(stream::iter(listed).boxed())
    }
}
