//! The `http` driver: read-only access to objects on other servers, by URL.
//!
//! The caller supplies the transport as a [`Fetcher`], which decides on allowed addresses, redirects, certificates and
//! resumption. Users choose these URLs, so they must pass the same filter as all other user-supplied URLs. The driver
//! itself only validates locations and rejects the operations that it does not support.

mod location;
#[cfg(test)]
mod tests;

use std::{ops::Range, sync::Arc};

use async_trait::async_trait;
use futures_util::{
    StreamExt as _,
    stream::{self, BoxStream},
};

use crate::{Capabilities, Listed, Located, Pieces, Result, Stat, Store, StoreError, Write};

/// The transport that fetches objects by URL.
#[async_trait]
pub trait Fetcher: Send + Sync + 'static {
    /// Returns the object's metadata from its server. Fails with `NotFound` if it is missing, or `BadLocation` if the
    /// URL may not be fetched.
    async fn stat(&self, url: &str) -> Result<Stat>;
    /// Streams a non-empty range. The stream yields an error if the object is too short. If `data` is given, the object
    /// must still have that version tag (from [`Stat::parts`]), or the result is `Damaged`.
    async fn get(&self, url: &str, range: Range<u64>, data: Option<&str>) -> Result<Pieces>;
}

/// A read-only store of objects on other HTTP servers.
pub struct HttpStore(Arc<dyn Fetcher>);

impl HttpStore {
    /// Creates a store that fetches through `fetcher`.
    pub fn new(fetcher: Arc<dyn Fetcher>) -> Self {
        Self(fetcher)
    }
}

const READ_ONLY: StoreError = StoreError::Unsupported("it is read-only");

#[async_trait]
impl Store for HttpStore {
    fn kind(&self) -> &'static str {
        "http"
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities {
            random_access: true,
            ..Capabilities::default()
        }
    }

    fn urls(&self, _: &str) -> Result<Vec<String>> {
        Err(READ_ONLY)
    }

    fn locate(&self, url: &str) -> Option<Located> {
        location::validate_url(url).ok()?;
        let url = url.to_owned();
        Some(Located { url, name: None })
    }

    async fn put(&self, _: &str, _: Option<u64>) -> Result<Box<dyn Write>> {
        Err(READ_ONLY)
    }

    async fn get(&self, url: &str, range: Range<u64>) -> Result<Pieces> {
        location::validate_url(url)?;
        if range.is_empty() {
            return Ok(stream::empty().boxed());
        }
        self.0.get(url, range, None).await
    }

    async fn get_part(&self, url: &str, range: Range<u64>, version: &str) -> Result<Pieces> {
        location::validate_url(url)?;
        self.0.get(url, range, Some(version)).await
    }

    async fn stat(&self, url: &str) -> Result<Stat> {
        location::validate_url(url)?;
        self.0.stat(url).await
    }

    async fn delete(&self, url: &str) -> Result<()> {
        location::validate_url(url)?;
        Err(READ_ONLY)
    }

    /// Returns an empty listing, because the store owns no objects.
    async fn list(&self) -> Result<BoxStream<'static, Result<Listed>>> {
        Ok(stream::empty().boxed())
    }
}
