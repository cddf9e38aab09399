//! What found the store `Unavailable` is tried again, and a range goes on at the byte where it broke off.

use std::{ops::Range, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::{Call, Layer, Open, Operation};
use crate::{Pieces, Result, StoreError, buffer::BLOCK, remote::web::is_throttled};

/// A pause is doubled so often at most.
const DOUBLINGS: u32 = 6;

/// How often, and when.
#[derive(Debug, Clone, Copy)]
pub struct Retry {
    /// Tries after the first.
    pub retries: u32,
    /// Before the first of them at most; twice as long before each other one.
    pub pause: Duration,
}

impl Default for Retry {
    fn default() -> Self {
        Self {
            retries: 3,
            pause: Duration::from_millis(200),
        }
    }
}

impl Retry {
    /// Makes a call until it has an answer or is given up.
    pub(crate) async fn run<T, F: Future<Output = Result<T>>>(
        self,
        call: impl Fn() -> F,
    ) -> Result<T> {
        let mut failures = 0;
        loop {
            let error = match call().await {
                Ok(done) => return Ok(done),
                Err(error) => error,
            };
            self.after(error, &mut failures).await?;
        }
    }

    /// Like [`Retry::run`], with twice the retries while the server throttles. A read may have another copy to turn to, but one
    /// failed request of an upload loses all that was sent.
    pub(crate) async fn run_for_upload<T, F: Future<Output = Result<T>>>(
        self,
        call: impl Fn() -> F,
    ) -> Result<T> {
        let mut failures = 0;
        loop {
            let error = match call().await {
                Ok(done) => return Ok(done),
                Err(error) => error,
            };
            let factor = if is_throttled(&error) { 2 } else { 1 };
            let retries = self.retries.saturating_mul(factor);
            let retry = Self { retries, ..self };
            retry.after(error, &mut failures).await?;
        }
    }

    /// Waits for the next try, or gives the error back.
    async fn after(self, error: StoreError, failures: &mut u32) -> Result<()> {
        if !matches!(error, StoreError::Unavailable(_)) || *failures >= self.retries {
            return Err(error);
        }
        tracing::debug!(%error, "a call of a store is made again");
        let longest = self.pause.saturating_mul(1 << DOUBLINGS.min(*failures));
        *failures += 1;
        // Those who failed together do not come back together.
        tokio::time::sleep(longest.mul_f64(rand::random_range(0.5..1.0))).await;
        Ok(())
    }
}

#[async_trait]
impl Layer for Retry {
    async fn call<'a, T: Send + 'a>(
        &self,
        operation: Operation,
        call: &(dyn Fn() -> Call<'a, T> + Sync),
    ) -> Result<T> {
        if matches!(operation, Operation::Put) {
            return self.run_for_upload(call).await;
        }
        self.run(call).await
    }

    async fn read(self: Arc<Self>, range: Range<u64>, open: Open) -> Result<Pieces> {
        let reading = Resuming {
            pieces: self.run(|| open(range.clone())).await?,
            retry: *self,
            failures: 0,
            failed_at: range.start,
            rest: range,
            open,
        };
        let pieces = stream::try_unfold(reading, |mut reading| async move {
            Ok(reading.next().await?.map(|piece| (piece, reading)))
        });
        Ok(pieces.boxed())
    }
}

/// [`Retry`] for the beginning of a range alone, around a driver that resumes by itself.
#[derive(Debug, Clone, Copy)]
pub struct Reopen(pub Retry);

#[async_trait]
impl Layer for Reopen {
    async fn read(self: Arc<Self>, range: Range<u64>, open: Open) -> Result<Pieces> {
        self.0.run(|| open(range.clone())).await
    }
}

struct Resuming {
    retry: Retry,
    open: Open,
    pieces: Pieces,
    rest: Range<u64>,
    /// In a row, and where the last one was.
    failures: u32,
    failed_at: u64,
}

impl Resuming {
    async fn next(&mut self) -> Result<Option<Bytes>> {
        loop {
            let error = match self.pieces.try_next().await {
                Ok(piece) => {
                    self.rest.start += piece.as_ref().map_or(0, Bytes::len) as u64;
                    return Ok(piece);
                }
                Err(error) => error,
            };
            // A long range may break often, but not after every few bytes.
            if self.rest.start - self.failed_at >= BLOCK as u64 {
                self.failures = 0;
            }
            self.failed_at = self.rest.start;
            self.pieces = stream::once((self.open)(self.rest.clone()))
                .try_flatten()
                .boxed();
            self.retry.after(error, &mut self.failures).await?;
        }
    }
}
