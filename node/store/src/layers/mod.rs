//! Middleware that wraps the calls of any driver, with one layer per file. A layer defines only what happens around a
//! single call, and [`around`] applies it to a whole store.

mod deadline;
mod limit;
mod meter;
mod retry;
#[cfg(test)]
mod tests;
mod trace;

use std::{
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{
    FutureExt as _, StreamExt as _, TryStreamExt as _,
    future::BoxFuture,
    stream::{self, BoxStream},
};

pub use self::{
    deadline::Deadline,
    limit::Limit,
    meter::{Meter, Reading},
    retry::{Reopen, Retry},
    trace::traced,
};
use crate::{
    Attempt, Capabilities, Capacity, Listed, Located, Pieces, Result, Stat, Store, Stored, Trashed,
    Write, projects::Projects,
};

/// The kind of a store call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// Querying one object.
    Stat,
    /// Opening a range for reading.
    Get,
    /// Reading the next piece of an open range.
    Read,
    /// Starting an upload.
    Put,
    /// Writing the next piece of an upload, or ending the upload.
    Write,
    /// Removing an object, or the remains of an unfinished upload.
    Delete,
    /// Listing the store.
    List,
}

/// A call to the inner store. It starts when first polled.
pub type Call<'a, T> = BoxFuture<'a, Result<T>>;

/// A function that opens a range of one object in the inner store.
pub type Open = Box<dyn Fn(Range<u64>) -> Call<'static, Pieces> + Send + Sync>;

/// Middleware for store calls. The default methods pass each call through unchanged.
#[async_trait]
pub trait Layer: Send + Sync + 'static {
    /// Returns the URL under which the inner store has the object that the caller knows as `url`.
    fn inner_url<'a>(&'a self, url: &'a str) -> &'a str {
        url
    }

    /// Wraps a store call that can run only once, so the layer cannot retry it.
    async fn once<T: Send>(&self, _operation: Operation, call: Call<'_, T>) -> Result<T> {
        call.await
    }

    /// Wraps a store call that the layer may retry, by invoking `call` again.
    async fn call<'a, T: Send + 'a>(
        &self,
        operation: Operation,
        call: &(dyn Fn() -> Call<'a, T> + Sync),
    ) -> Result<T> {
        self.once(operation, call()).await
    }

    /// Wraps the start of an upload to `key`.
    async fn put<'a>(
        &self,
        _key: &str,
        call: &(dyn Fn() -> Call<'a, Box<dyn Write>> + Sync),
    ) -> Result<Box<dyn Write>> {
        self.call(Operation::Put, call).await
    }

    /// Wraps the removal of the object at `url`.
    async fn delete<'a>(&self, _url: &str, call: &(dyn Fn() -> Call<'a, ()> + Sync)) -> Result<()> {
        self.call(Operation::Delete, call).await
    }

    /// Wraps the whole read of a range, from opening it to its last piece.
    async fn read(self: Arc<Self>, range: Range<u64>, open: Open) -> Result<Pieces> {
        let pieces = self.once(Operation::Get, open(range)).await?;
        let pieces = stream::try_unfold((self, pieces), |(layer, mut pieces)| async move {
            let piece = layer
                .once(Operation::Read, pieces.try_next().boxed())
                .await?;
            layer.moved(Operation::Read, piece.as_ref().map_or(0, Bytes::len));
            Ok(piece.map(|piece| (piece, (layer, pieces))))
        });
        Ok(pieces.boxed())
    }

    /// Called with the number of bytes after each piece is read or written.
    fn moved(&self, _operation: Operation, _bytes: usize) {}
}

/// Wraps a store in a layer.
pub fn around<L: Layer>(inner: Arc<dyn Store>, layer: Arc<L>) -> Arc<dyn Store> {
    Arc::new(Layered { inner, layer })
}

/// Wraps a remote driver in the layers that a node uses: retry, then timeout, then concurrency limit. Each attempt has
/// its own timeout, which includes the wait for a permit.
pub fn guarded(
    driver: Arc<dyn Store>,
    limit: Limit,
    deadline: Deadline,
    retry: Retry,
) -> Arc<dyn Store> {
    let limited = around(driver, Arc::new(limit));
    around(around(limited, Arc::new(deadline)), Arc::new(retry))
}

struct Layered<W, L> {
    inner: W,
    layer: Arc<L>,
}

impl<L: Layer> Layered<Arc<dyn Store>, L> {
    async fn read(&self, url: &str, range: Range<u64>, data: Option<&str>) -> Result<Pieces> {
        let store = Arc::clone(&self.inner);
        let version = data.map(str::to_owned);
        let object = Arc::new((store, self.layer.inner_url(url).to_owned(), version));
        let open: Open = Box::new(move |range| {
            let object = Arc::clone(&object);
            Box::pin(async move {
                match &*object {
                    (store, url, Some(data)) => store.get_part(url, range, data).await,
                    (store, url, None) => store.get(url, range).await,
                }
            })
        });
        Arc::clone(&self.layer).read(range, open).await
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl<L: Layer> Store for Layered<Arc<dyn Store>, L> {
    fn kind(&self) -> &'static str {
        self.inner.kind()
    }

    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities()
    }

    fn projects(&self) -> Option<&dyn Projects> {
        self.inner.projects()
    }

    fn problem(&self) -> Option<String> {
        self.inner.problem()
    }

    fn urls(&self, key: &str) -> Result<Vec<String>> {
        self.inner.urls(key)
    }

    fn locate(&self, url: &str) -> Option<Located> {
        // A client must supply a URL that the inner store itself accepts.
        self.inner.locate(url)
    }

    fn object_name(&self, url: &str) -> Option<String> {
        self.inner.object_name(self.layer.inner_url(url))
    }

    async fn put(&self, key: &str, size: Option<u64>) -> Result<Box<dyn Write>> {
        let layer = Arc::clone(&self.layer);
        let inner = layer.put(key, &|| self.inner.put(key, size)).await?;
        Ok(Box::new(Layered { inner, layer }))
    }

    async fn put_raw_copy(&self, key: &str, size: u64) -> Result<Box<dyn Write>> {
        let layer = Arc::clone(&self.layer);
        let call = self.inner.put_raw_copy(key, size);
        let inner = layer.once(Operation::Put, call).await?;
        Ok(Box::new(Layered { inner, layer }))
    }

    async fn room_for_raw_copies(&self) -> Option<u64> {
        self.inner.room_for_raw_copies().await
    }

    async fn raw_copy_keys(&self) -> Result<Vec<String>> {
        let call = self.inner.raw_copy_keys();
        self.layer.once(Operation::List, call).await
    }

    async fn raw_copy_writer(&self, key: &str) -> Result<Option<String>> {
        let call = self.inner.raw_copy_writer(key);
        self.layer.once(Operation::Stat, call).await
    }

    async fn get(&self, url: &str, range: Range<u64>) -> Result<Pieces> {
        self.read(url, range, None).await
    }

    async fn get_part(&self, url: &str, range: Range<u64>, version: &str) -> Result<Pieces> {
        self.read(url, range, Some(version)).await
    }

    async fn allocated_ranges(
        &self,
        url: &str,
        range: Range<u64>,
        version: &str,
    ) -> Result<Vec<Range<u64>>> {
        let url = self.layer.inner_url(url);
        let call = self.inner.allocated_ranges(url, range, version);
        self.layer.once(Operation::Stat, call).await
    }

    async fn stat(&self, url: &str) -> Result<Stat> {
        let call = || self.inner.stat(self.layer.inner_url(url));
        self.layer.call(Operation::Stat, &call).await
    }

    async fn find_place(&self) -> Result<()> {
        let call = || self.inner.find_place();
        self.layer.call(Operation::Stat, &call).await
    }

    async fn capacity(&self) -> Option<Capacity> {
        self.inner.capacity().await
    }

    async fn has_clones(&self, url: &str) -> Result<bool> {
        let call = || self.inner.has_clones(self.layer.inner_url(url));
        self.layer.call(Operation::Stat, &call).await
    }

    async fn clones_prevent_deletion(&self, url: &str) -> Result<bool> {
        let call = || {
            self.inner
                .clones_prevent_deletion(self.layer.inner_url(url))
        };
        self.layer.call(Operation::Stat, &call).await
    }

    async fn clone_names(&self, url: &str) -> Result<Vec<String>> {
        let call = self.inner.clone_names(self.layer.inner_url(url));
        self.layer.once(Operation::Stat, call).await
    }

    async fn used_bytes(&self, url: &str) -> Result<u64> {
        let call = self.inner.used_bytes(self.layer.inner_url(url));
        self.layer.once(Operation::List, call).await
    }

    async fn trash(&self, name_part: &str) -> Result<Vec<Trashed>> {
        let call = self.inner.trash(name_part);
        self.layer.once(Operation::List, call).await
    }

    async fn clone_names_in_trash(&self, id: &str) -> Result<Vec<String>> {
        let call = self.inner.clone_names_in_trash(id);
        self.layer.once(Operation::Stat, call).await
    }

    async fn file_path(&self, url: &str) -> Option<PathBuf> {
        self.inner.file_path(self.layer.inner_url(url)).await
    }

    async fn link(&self, url: &str, key: &str) -> Result<()> {
        let call = self.inner.link(self.layer.inner_url(url), key);
        self.layer.once(Operation::Put, call).await
    }

    async fn delete(&self, url: &str) -> Result<()> {
        let url = self.layer.inner_url(url);
        self.layer.delete(url, &|| self.inner.delete(url)).await
    }

    async fn list(&self) -> Result<BoxStream<'static, Result<Listed>>> {
        let call = || self.inner.list();
        self.layer.call(Operation::List, &call).await
    }

    async fn remove_unfinished(&self) -> Result<u64> {
        let call = || self.inner.remove_unfinished();
        self.layer.call(Operation::List, &call).await
    }

    async fn attempts(&self, key: Option<&str>) -> Result<Vec<Attempt>> {
        // Do not retry the whole listing of unfinished uploads, because drivers retry each of its pages themselves.
        let call = self.inner.attempts(key);
        self.layer.once(Operation::List, call).await
    }

    async fn discard(&self, attempt: &Attempt) -> Result<()> {
        let call = || self.inner.discard(attempt);
        self.layer.call(Operation::Delete, &call).await
    }
}

#[async_trait]
impl<L: Layer> Write for Layered<Box<dyn Write>, L> {
    async fn offer_file(&mut self, source: &Path) -> Result<()> {
        let call = self.inner.offer_file(source);
        self.layer.once(Operation::Write, call).await
    }

    async fn write(&mut self, data: Bytes) -> Result<()> {
        let bytes = data.len();
        let call = self.inner.write(data);
        self.layer.once(Operation::Write, call).await?;
        self.layer.moved(Operation::Write, bytes);
        Ok(())
    }

    async fn skip(&mut self, bytes: u64) -> Result<()> {
        let call = self.inner.skip(bytes);
        self.layer.once(Operation::Write, call).await
    }

    async fn finish(self: Box<Self>) -> Result<Stored> {
        self.layer.once(Operation::Write, self.inner.finish()).await
    }

    async fn abort(self: Box<Self>) -> Result<()> {
        self.layer.once(Operation::Write, self.inner.abort()).await
    }
}
