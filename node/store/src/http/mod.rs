//! The `http` driver: objects of other servers, by their URLs; read only (image-api 7.2, 7.3).
//!
//! How an object is fetched (which addresses may be reached, redirects, certificates, resumption) is the
//! caller's, through [`Fetcher`]: users name these URLs, so they pass the filter of all that users name. What is left is what every driver owes: which
//! URLs are its own, and which calls it cannot do.

mod location;
#[cfg(test)]
mod tests;

use std::{ops::Range, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{
    StreamExt as _,
    stream::{self, BoxStream},
};

use crate::{Capabilities, Listed, Located, Result, Stat, Store, StoreError, Write};

/// Fetches by URL.
#[async_trait]
pub trait Fetcher: Send + Sync + 'static {
    /// What its server says of the object; `NotFound`, or `BadLocation` for a URL that may not be fetched.
    async fn stat(&self, url: &str) -> Result<Stat>;
    /// Streams a range, which is not empty; errors in the stream when the object is shorter. With `data` of that which
    /// [`Stat::parts`] names so, or it is `Damaged`.
    async fn get(
        &self,
        url: &str,
        range: Range<u64>,
        data: Option<&str>,
    ) -> Result<BoxStream<'static, Result<Bytes>>>;
}

/// Objects of other servers.
pub struct HttpStore(Arc<dyn Fetcher>);

impl HttpStore {
    /// Over a way to fetch.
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
        let (url, name) = (url.to_owned(), None);
        location::check(&url)
            .is_ok()
            .then_some(Located { url, name })
    }

    async fn put(&self, _: &str, _: Option<u64>) -> Result<Box<dyn Write>> {
        Err(READ_ONLY)
    }

    async fn get(&self, url: &str, range: Range<u64>) -> Result<BoxStream<'static, Result<Bytes>>> {
        location::check(url)?;
        if range.is_empty() {
            return Ok(stream::empty().boxed());
        }
        self.0.get(url, range, None).await
    }

    async fn get_part(
        &self,
        url: &str,
        range: Range<u64>,
        data: &str,
    ) -> Result<BoxStream<'static, Result<Bytes>>> {
        location::check(url)?;
        self.0.get(url, range, Some(data)).await
    }

    async fn stat(&self, url: &str) -> Result<Stat> {
        location::check(url)?;
        self.0.stat(url).await
    }

    async fn delete(&self, url: &str) -> Result<()> {
        location::check(url)?;
        Err(READ_ONLY)
    }

    /// Nothing is ours to list.
    async fn list(&self) -> Result<BoxStream<'static, Result<Listed>>> {
        Ok(stream::empty().boxed())
    }
}
