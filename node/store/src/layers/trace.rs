//! A layer that records a store's operations as spans of the current trace. A whole read or upload is one span.
//! Location URLs are not recorded, because they may contain credentials.

use std::{
    ops::Range,
    path::Path,
    sync::Arc,
    task::{Poll, ready},
};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use glimpse_base::trace::Span;

use super::{Call, Layer, Open, Operation, around};
use crate::{Pieces, Result, Store, StoreError, Stored, Write};

/// Wraps the store called `name` so that its operations appear in traces. Returns it unchanged if tracing is off.
pub fn traced(store: Arc<dyn Store>, name: &str) -> Arc<dyn Store> {
    if !glimpse_base::trace::is_on() {
        return store;
    }
    let name = name.to_owned();
    let kind = store.kind();
    around(store, Arc::new(Trace { name, kind }))
}

struct Trace {
    name: String,
    kind: &'static str,
}

impl Trace {
    fn start_span(&self, name: &'static str) -> Span {
        let mut span = Span::child(name);
        span.set_text("store.name", &self.name);
        span.set_text("store.type", self.kind);
        span
    }
}

#[async_trait]
impl Layer for Trace {
    async fn once<T: Send>(&self, operation: Operation, call: Call<'_, T>) -> Result<T> {
        let mut span = self.start_span(match operation {
            Operation::Stat => "store stat",
            Operation::Delete => "store delete",
            Operation::List => "store list",
            // Uploads go through `put`, so this is a link or the start of a raw copy.
            Operation::Put => "store link",
            Operation::Get | Operation::Read | Operation::Write => return call.await,
        });
        let result = span.scope(call).await;
        record_lookup_in_span(&mut span, result)
    }

    async fn put<'a>(
        &self,
        _key: &str,
        call: &(dyn Fn() -> Call<'a, Box<dyn Write>> + Sync),
    ) -> Result<Box<dyn Write>> {
        let mut span = self.start_span("store write");
        let started = span.scope(call()).await;
        let inner = span.record(started)?;
        let write: Box<dyn Write> = Box::new(TracedWrite { inner, span });
        Ok(write)
    }

    async fn read(self: Arc<Self>, range: Range<u64>, open: Open) -> Result<Pieces> {
        let mut span = self.start_span("store read");
        span.set_number("offset", range.start);
        let mut remaining = range.end.saturating_sub(range.start);
        span.set_number("length", remaining);
        let opened = span.scope(open(range)).await;
        let mut pieces = record_lookup_in_span(&mut span, opened)?;
        // The stream needs the context too, because it may send further requests.
        let pieces = stream::poll_fn(move |cx| {
            let polled = span.context().sync_scope(|| pieces.poll_next_unpin(cx));
            let piece = ready!(polled).map(|piece| span.record(piece));
            remaining = match &piece {
                Some(Ok(bytes)) => remaining.saturating_sub(bytes.len() as u64),
                Some(Err(_)) | None => 0,
            };
            if remaining == 0 {
                // End the span now, because a shared read keeps its stream long after the last byte.
                span = Span::default();
            }
            Poll::Ready(piece)
        });
        Ok(pieces.boxed())
    }
}

/// Records a result in the span. A missing object is not marked as an error, because a node looks in its own store
/// first even if only a peer has the object.
fn record_lookup_in_span<T>(span: &mut Span, result: Result<T>) -> Result<T> {
    if matches!(result, Err(StoreError::NotFound)) {
        span.set_text("store.result", "not found");
        return result;
    }
    span.record(result)
}

/// An upload whose span ends when it is finished, aborted or dropped.
struct TracedWrite {
    inner: Box<dyn Write>,
    span: Span,
}

#[async_trait]
impl Write for TracedWrite {
    async fn offer_file(&mut self, source: &Path) -> Result<()> {
        let offered = self.span.scope(self.inner.offer_file(source)).await;
        self.span.record(offered)
    }

    async fn write(&mut self, data: Bytes) -> Result<()> {
        let written = self.span.scope(self.inner.write(data)).await;
        self.span.record(written)
    }

    async fn finish(self: Box<Self>) -> Result<Stored> {
        let Self { inner, mut span } = *self;
        let stored = span.scope(inner.finish()).await;
        span.record(stored)
    }

    async fn abort(self: Box<Self>) -> Result<()> {
        let Self { inner, mut span } = *self;
        span.set_text("outcome", "aborted");
        span.scope(inner.abort()).await
    }
}
