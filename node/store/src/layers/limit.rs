//! A concurrency limit (bulkhead), so that a hanging store ties up only a fixed number of connections and buffers.

use std::{ops::Range, sync::Arc};

use async_trait::async_trait;
use futures_util::StreamExt as _;
use tokio::sync::Semaphore;

use super::{Call, Layer, Open, Operation};
use crate::{Pieces, Result};

/// A layer that limits concurrent calls and open read streams. Writes to an open upload take no permit, because the
/// node limits the number of uploads elsewhere.
#[derive(Debug)]
pub struct Limit(Arc<Semaphore>);

impl Limit {
    /// Allows at most `calls` concurrent calls. Further calls wait for a permit.
    pub fn new(calls: usize) -> Self {
        let permits = calls.clamp(1, Semaphore::MAX_PERMITS);
        Self(Arc::new(Semaphore::new(permits)))
    }
}

#[async_trait]
impl Layer for Limit {
    async fn once<T: Send>(&self, operation: Operation, call: Call<'_, T>) -> Result<T> {
        if operation == Operation::Write {
            return call.await;
        }
        let _permit = self.0.acquire().await;
        call.await
    }

    async fn read(self: Arc<Self>, range: Range<u64>, open: Open) -> Result<Pieces> {
        let permit = Arc::clone(&self.0).acquire_owned().await;
        let pieces = open(range).await?.inspect(move |_| {
            let _held_by_the_stream = &permit;
        });
        Ok(pieces.boxed())
    }
}
