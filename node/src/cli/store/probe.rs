//! A temporary object that `glimpse store check` writes, reads, lists and deletes to test a store.

use std::{future::ready, ops::Range, time::Duration};

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use glimpse_store::{Result, Store, StoreError, Write, buffer::BLOCK, discard_attempts};
use tokio::time::{Instant, sleep};
use uuid::Uuid;

/// The delay between attempts to find the test object in a store's listing, which can lag behind writes, as in Swift.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(super) struct ProbeObject<'a> {
    store: &'a dyn Store,
    pub(super) key: String,
    data: Bytes,
    /// The object's URL, or empty until it is written.
    url: String,
    /// Whether the store may hold data of this object.
    may_exist: bool,
}

fn damaged_object_error(what: &str) -> StoreError {
    StoreError::Damaged(what.to_owned())
}

impl<'a> ProbeObject<'a> {
    pub(super) fn new(store: &'a dyn Store, data: Bytes) -> Self {
        // The key is not a valid image ID, but starts with the all-zero UUID. It therefore sorts first in the store's
        // listings, and lands in a container that images also use.
        let key = format!("{}-check-{:016x}", Uuid::nil(), rand::random::<u64>());
        Self {
            store,
            key,
            data,
            url: String::new(),
            may_exist: false,
        }
    }

    /// Uploads all the data without finishing the upload.
    pub(super) async fn upload_without_finishing(&mut self) -> Result<Box<dyn Write>> {
        self.may_exist = true;
        let mut write = self.store.put(&self.key, Some(self.size())).await?;
        for block in self.data.chunks(BLOCK) {
            if let Err(error) = write.write(self.data.slice_ref(block)).await {
                // Ignore a failed abort here; `clean_up` reports any leftovers.
                drop(write.abort().await);
                return Err(error);
            }
        }
        Ok(write)
    }

    pub(super) async fn write(&mut self) -> Result<()> {
        self.url = self.upload_without_finishing().await?.finish().await?.url;
        Ok(())
    }

    pub(super) fn size(&self) -> u64 {
        self.data.len() as u64
    }

    pub(super) async fn verify_size(&self) -> Result<()> {
        if self.store.stat(&self.url).await?.size != self.size() {
            return Err(damaged_object_error(
                "the object's size differs from the size written",
            ));
        }
        self.store.has_clones(&self.url).await.map(drop)
    }

    pub(super) async fn read_and_verify(&self, range: Range<u64>) -> Result<()> {
        let differs = || damaged_object_error("the data read differs from the data written");
        let mut rest = &self.data[range.start as usize..range.end as usize];
        let mut pieces = self.store.get(&self.url, range).await?;
        while let Some(piece) = pieces.try_next().await? {
            rest = rest.strip_prefix(&*piece).ok_or_else(differs)?;
        }
        rest.is_empty().then_some(()).ok_or_else(differs)
    }

    pub(super) async fn wait_until_in_store_listing(&self, timeout: Duration) -> Result<()> {
        wait_until_listed(timeout, async || {
            let all = self.store.list().await?;
            all.try_any(|one| ready(one.key == self.key)).await
        })
        .await
    }

    pub(super) async fn wait_until_unfinished_upload_listed(
        &self,
        timeout: Duration,
    ) -> Result<()> {
        wait_until_listed(timeout, async || {
            Ok(!self.store.attempts(Some(&self.key)).await?.is_empty())
        })
        .await
    }

    pub(super) async fn abort(&mut self, write: Box<dyn Write>) -> Result<()> {
        write.abort().await?;
        self.may_exist = false;
        Ok(())
    }

    pub(super) async fn delete(&mut self) -> Result<()> {
        self.store.delete(&self.url).await?;
        if self.exists_at(&self.url).await? {
            return Err(damaged_object_error(
                "the object still exists after its deletion",
            ));
        }
        self.may_exist = false;
        Ok(())
    }

    /// Removes whatever the steps left behind, no matter where they stopped.
    pub(super) async fn clean_up(&self) -> Result<()> {
        if !self.may_exist {
            return Ok(());
        }
        for url in self.store.urls(&self.key)? {
            // Delete only what exists. Without write access nothing was written, and a delete would fail as denied.
            if self.exists_at(&url).await? {
                self.store.delete(&url).await?;
            }
        }
        discard_attempts(self.store, &self.key).await
    }

    async fn exists_at(&self, url: &str) -> Result<bool> {
        match self.store.stat(url).await {
            Err(StoreError::NotFound) => Ok(false),
            found => found.map(|_| true),
        }
    }
}

async fn wait_until_listed(
    timeout: Duration,
    is_listed: impl AsyncFn() -> Result<bool>,
) -> Result<()> {
    let since = Instant::now();
    while !is_listed().await? {
        if since.elapsed() >= timeout {
            return Err(StoreError::unavailable(format!(
                "the test object is still not listed after {timeout:?}"
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
