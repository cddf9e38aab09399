//! A layer that retries calls that failed with `Unavailable`, with exponential backoff. An interrupted read resumes at
//! the byte where it stopped.

use std::{ops::Range, sync::Arc, time::Duration};

use async_trait::async_trait;
use backon::{BackoffBuilder as _, ExponentialBuilder};
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use glimpse_config::StoreConfig;

use super::{Call, Layer, Open, Operation};
use crate::{Pieces, Result, StoreError, buffer::BLOCK};

/// Maximum number of times that the backoff doubles.
const MAX_DOUBLINGS: u32 = 6;

/// The retry policy: number of retries and backoff.
#[derive(Debug, Clone, Copy)]
pub struct Retry {
    /// Maximum number of attempts after the first.
    pub retries: u32,
    /// Maximum delay before the first retry. It doubles for each further retry.
    pub pause: Duration,
}

impl From<&StoreConfig> for Retry {
    fn from(store: &StoreConfig) -> Self {
        Self {
            retries: store.retries,
            pause: store.retry_delay,
        }
    }
}

impl Default for Retry {
    fn default() -> Self {
        Self::from(&StoreConfig::default())
    }
}

impl Retry {
    /// Repeats `call` until it returns something other than `Unavailable` or the retries are used up.
    pub(crate) async fn run<T, F: Future<Output = Result<T>>>(
        self,
        call: impl Fn() -> F,
    ) -> Result<T> {
        self.retry_with_policies(call, self).await
    }

    /// Retries `call` like [`Retry::run`], but twice as often while the server asks for fewer requests. Uploads get
    /// more retries because one failed request loses all that was sent, whereas a read may fall back to another copy.
    pub(crate) async fn run_with_extra_throttling_retries<T, F: Future<Output = Result<T>>>(
        self,
        call: impl Fn() -> F,
    ) -> Result<T> {
        let retries = self.retries.saturating_mul(2);
        self.retry_with_policies(call, Self { retries, ..self })
            .await
    }

    /// Retries `call` under this policy, or under `throttled` after an error that asks for fewer requests, such as 429.
    async fn retry_with_policies<T, F: Future<Output = Result<T>>>(
        self,
        call: impl Fn() -> F,
        throttled: Self,
    ) -> Result<T> {
        let mut failures = 0;
        loop {
            let error = match call().await {
                Ok(done) => return Ok(done),
                Err(error) => error,
            };
            let retry = if error.is_throttled() {
                throttled
            } else {
                self
            };
            retry.backoff_or_fail(error, &mut failures).await?;
        }
    }

    /// Sleeps before the next attempt. Returns the error instead if it is not retryable or the retries are used up.
    async fn backoff_or_fail(self, error: StoreError, failures: &mut usize) -> Result<()> {
        // Jitter keeps calls that failed together from retrying together. It can double a delay, so start at half of
        // `pause`.
        let min_delay = self.pause / 2;
        let backoff = ExponentialBuilder::new()
            .with_min_delay(min_delay)
            .with_max_delay(min_delay.saturating_mul(1 << MAX_DOUBLINGS))
            .with_max_times(self.retries as usize)
            .with_jitter();
        let (StoreError::Unavailable(_), Some(delay)) = (&error, backoff.build().nth(*failures))
        else {
            return Err(error);
        };
        tracing::debug!(%error, "retrying a store operation");
        *failures += 1;
        tokio::time::sleep(delay).await;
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
            return self.run_with_extra_throttling_retries(call).await;
        }
        self.run(call).await
    }

    async fn read(self: Arc<Self>, range: Range<u64>, open: Open) -> Result<Pieces> {
        let reading = ResumableRead {
            pieces: self.run(|| open(range.clone())).await?,
            retry: *self,
            failures: 0,
            failed_at: range.start,
            remaining: range,
            open,
        };
        let pieces = stream::try_unfold(reading, |mut reading| async move {
            Ok(reading.next_piece().await?.map(|piece| (piece, reading)))
        });
        Ok(pieces.boxed())
    }
}

/// A variant of [`Retry`] that retries only the opening of a range, for drivers that resume reads themselves.
#[derive(Debug, Clone, Copy)]
pub struct Reopen(pub Retry);

#[async_trait]
impl Layer for Reopen {
    async fn read(self: Arc<Self>, range: Range<u64>, open: Open) -> Result<Pieces> {
        self.0.run(|| open(range.clone())).await
    }
}

struct ResumableRead {
    retry: Retry,
    open: Open,
    pieces: Pieces,
    remaining: Range<u64>,
    /// The number of consecutive failures, and the offset of the last one.
    failures: usize,
    failed_at: u64,
}

impl ResumableRead {
    async fn next_piece(&mut self) -> Result<Option<Bytes>> {
        loop {
            let error = match self.pieces.try_next().await {
                Ok(piece) => {
                    self.remaining.start += piece.as_ref().map_or(0, Bytes::len) as u64;
                    return Ok(piece);
                }
                Err(error) => error,
            };
            // Reset the failure count only after a whole block has been read. A long read may then be interrupted many
            // times, but one that fails every few bytes gives up.
            if self.remaining.start - self.failed_at >= BLOCK as u64 {
                self.failures = 0;
            }
            self.failed_at = self.remaining.start;
            self.pieces = stream::once((self.open)(self.remaining.clone()))
                .try_flatten()
                .boxed();
            self.retry
                .backoff_or_fail(error, &mut self.failures)
                .await?;
        }
    }
}
