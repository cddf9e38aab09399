//! What is done around the calls of any driver, a file each. A layer says only what it does with one call; [`around`]
//! makes a store of it.

mod deadline;
mod limit;
mod meter;
mod retry;
#[cfg(test)]
mod tests;

use std::{ops::Range, sync::Arc};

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
};
use crate::{
    Attempt, Capabilities, Listed, Located, Pieces, Result, Stat, Store, Stored, Write,
    projects::Projects,
};

/// What a store is asked to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// To say something of one object.
    Stat,
    /// To begin with a range.
    Get,
    /// To give the next piece of it.
    Read,
    /// To begin with an object.
    Put,
    /// To take the next piece of it, or to end it.
    Write,
    /// To remove an object, or what there is of one.
    Delete,
    /// To list.
    List,
}

/// A call of the store within, which is made when this is polled.
pub type Call<'a, T> = BoxFuture<'a, Result<T>>;

/// Begins to read a range of one object of the store within.
pub type Open = Box<dyn Fn(Range<u64>) -> Call<'static, Pieces> + Send + Sync>;

/// See the module.
#[async_trait]
pub trait Layer: Send + Sync + 'static {
    /// Around a call that can be made once.
    async fn once<T: Send>(&self, _operation: Operation, call: Call<'_, T>) -> Result<T> {
        call.await
    }

    /// Around one that can be made again.
    async fn call<'a, T: Send + 'a>(
        &self,
        operation: Operation,
        call: &(dyn Fn() -> Call<'a, T> + Sync),
    ) -> Result<T> {
        self.once(operation, call()).await
    }

    /// Around the start of an upload to `key`.
    async fn put<'a>(
        &self,
        _key: &str,
        call: &(dyn Fn() -> Call<'a, Box<dyn Write>> + Sync),
    ) -> Result<Box<dyn Write>> {
        self.call(Operation::Put, call).await
    }

    /// Around the removal of the object at `url`.
    async fn delete<'a>(&self, _url: &str, call: &(dyn Fn() -> Call<'a, ()> + Sync)) -> Result<()> {
        self.call(Operation::Delete, call).await
    }

    /// Around all of the reading of a range.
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

    /// So many bytes were read or written.
    fn moved(&self, _operation: Operation, _bytes: usize) {}
}

/// The store with a layer around it.
pub fn around<L: Layer>(within: Arc<dyn Store>, layer: Arc<L>) -> Arc<dyn Store> {
    Arc::new(Layered { within, layer })
}

/// The driver of a server as a node uses it: each try has its deadline, which the wait for its turn is a part of.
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
    within: W,
    layer: Arc<L>,
}

impl<L: Layer> Layered<Arc<dyn Store>, L> {
    async fn read(&self, url: &str, range: Range<u64>, data: Option<&str>) -> Result<Pieces> {
        let object = Arc::new((
            Arc::clone(&self.within),
            url.to_owned(),
            data.map(str::to_owned),
        ));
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
        self.within.kind()
    }

    fn capabilities(&self) -> Capabilities {
        self.within.capabilities()
    }

    fn projects(&self) -> Option<&dyn Projects> {
        self.within.projects()
    }

    fn problem(&self) -> Option<String> {
        self.within.problem()
    }

    fn urls(&self, key: &str) -> Result<Vec<String>> {
        self.within.urls(key)
    }

    fn locate(&self, url: &str) -> Option<Located> {
        self.within.locate(url)
    }

    async fn put(&self, key: &str, size: Option<u64>) -> Result<Box<dyn Write>> {
        let layer = Arc::clone(&self.layer);
        let within = layer.put(key, &|| self.within.put(key, size)).await?;
        Ok(Box::new(Layered { within, layer }))
    }

    async fn get(&self, url: &str, range: Range<u64>) -> Result<Pieces> {
        self.read(url, range, None).await
    }

    async fn get_part(&self, url: &str, range: Range<u64>, data: &str) -> Result<Pieces> {
        self.read(url, range, Some(data)).await
    }

    async fn stat(&self, url: &str) -> Result<Stat> {
        let call = || self.within.stat(url);
        self.layer.call(Operation::Stat, &call).await
    }

    async fn find_place(&self) -> Result<()> {
        let call = || self.within.find_place();
        self.layer.call(Operation::Stat, &call).await
    }

    async fn has_clones(&self, url: &str) -> Result<bool> {
        let call = || self.within.has_clones(url);
        self.layer.call(Operation::Stat, &call).await
    }

    async fn link(&self, url: &str, key: &str) -> Result<()> {
        let call = self.within.link(url, key);
        self.layer.once(Operation::Put, call).await
    }

    async fn delete(&self, url: &str) -> Result<()> {
        self.layer.delete(url, &|| self.within.delete(url)).await
    }

    async fn list(&self) -> Result<BoxStream<'static, Result<Listed>>> {
        let call = || self.within.list();
        self.layer.call(Operation::List, &call).await
    }

    async fn remove_unfinished(&self) -> Result<u64> {
        let call = || self.within.remove_unfinished();
        self.layer.call(Operation::List, &call).await
    }

    async fn attempts(&self, key: Option<&str>) -> Result<Vec<Attempt>> {
        // Drivers ask again for each page themselves.
        self.layer
            .once(Operation::List, self.within.attempts(key))
            .await
    }

    async fn discard(&self, attempt: &Attempt) -> Result<()> {
        let call = || self.within.discard(attempt);
        self.layer.call(Operation::Delete, &call).await
    }
}

#[async_trait]
impl<L: Layer> Write for Layered<Box<dyn Write>, L> {
    async fn write(&mut self, data: Bytes) -> Result<()> {
        let (bytes, call) = (data.len(), self.within.write(data));
        self.layer.once(Operation::Write, call).await?;
        self.layer.moved(Operation::Write, bytes);
        Ok(())
    }

    async fn finish(self: Box<Self>) -> Result<Stored> {
        self.layer
            .once(Operation::Write, self.within.finish())
            .await
    }

    async fn abort(self: Box<Self>) -> Result<()> {
        self.layer.once(Operation::Write, self.within.abort()).await
    }
}
