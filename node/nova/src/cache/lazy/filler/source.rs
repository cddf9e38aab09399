//! Fetches a source chunk with the login, or with the hold if the upstream refuses the login.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::FutureExt as _;
use glimpse_client::{hold::Holder, transfer::TransferError};
use glimpse_edge::{
    account::AccountError,
    caller::Caller,
    data::{MISSING_CHUNK, Reader},
    error::EdgeError,
    upstream::Priority,
};
use tokio::time::Instant;

use super::Filler;
use crate::cache::lazy::error::LazyError;

/// How long a fetch with the login is retried before a held image is fetched with its hold instead.
const HELD_RETRY_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the hold comes first after the login has failed. The failure may pass, and a hold bypasses the chunk cache.
const HOLD_FIRST_PERIOD: Duration = Duration::from_secs(30);

impl Filler {
    /// Returns true if the upstream has recently served the image only with the hold.
    pub(super) fn needs_hold(&self) -> bool {
        let failed_at = *self.login_failed_at.lock();
        failed_at.is_some_and(|time| time.elapsed() < HOLD_FIRST_PERIOD)
    }

    pub(super) async fn fetch_source_chunk(
        &self,
        index: u32,
        priority: Priority,
    ) -> Result<Bytes, LazyError> {
        let is_cached = self.is_cached(index);
        let is_urgent = priority != Priority::Prefetch && !is_cached;
        let _urgent = is_urgent.then(|| self.pacer.begin_urgent_fetch());
        if is_urgent {
            self.fetches.urgent_sources.lock().insert(index);
        }
        let chunk = self
            .fetch_with_hold_token_fallback(index, priority)
            .boxed()
            .await?;
        if !is_cached {
            *self.denial.lock() = None;
        }
        if priority == Priority::Prefetch {
            self.write_back.record_source(index);
        }
        Ok(chunk)
    }

    /// Fetches with the login or with the hold, which needs no login. It is a denial only if both are refused.
    async fn fetch_with_hold_token_fallback(
        &self,
        index: u32,
        priority: Priority,
    ) -> Result<Bytes, LazyError> {
        let attempt = |caller: Arc<Caller>| async move {
            let reader = self.reader_for_caller(&caller, priority);
            let holder = self.holder.as_deref();
            let Some(holder) = holder.filter(|holder| holder.granted().is_some()) else {
                let timeout = self.nova.plane.config.edge.link.retry_timeout;
                return self.try_fetch(reader, index, timeout).await;
            };
            self.try_fetch_held(reader, holder, index).await
        };
        self.login.retry_transient_failures(attempt).await
    }

    /// Makes one attempt with the login and one with the hold, starting with the one that has last worked.
    async fn try_fetch_held(
        &self,
        reader: Reader,
        holder: &Holder,
        index: u32,
    ) -> Result<Bytes, AccountError> {
        if self.needs_hold()
            && let Ok(chunk) = Box::pin(reader.read_held_chunk(holder, index)).await
        {
            return Ok(chunk);
        }
        let failure = match self
            .try_fetch(reader.clone(), index, HELD_RETRY_TIMEOUT)
            .await
        {
            Ok(chunk) => {
                *self.login_failed_at.lock() = None;
                return Ok(chunk);
            }
            Err(failure) => failure,
        };

        let held = Box::pin(reader.read_held_chunk(holder, index)).await;
        *self.login_failed_at.lock() = held.is_ok().then(Instant::now);
        held.map_err(|cause| match cause {
            TransferError::Refused(_) => failure,
            // The hold may still work, so a denial of the login must not count.
            TransferError::Cut(cause) => EdgeError::Unreachable(cause).into(),
        })
    }

    async fn try_fetch(
        &self,
        reader: Reader,
        index: u32,
        retry_timeout: Duration,
    ) -> Result<Bytes, AccountError> {
        if self.login.take_needs_continuation() {
            let reader = reader.clone();
            glimpse_base::concurrency::spawn(async move {
                drop(reader.request_continuation_token().await)
            });
        }
        reader.wait_until_servable().await?;
        match Box::pin(reader.read_chunk_with_retries(index, retry_timeout)).await {
            // These failures are a denial only if the image has other data now, which a new authorization shows.
            Err(
                EdgeError::InvalidResponse(_)
                | EdgeError::Uncacheable(_)
                | EdgeError::TooManyNewCallers,
            ) => {
                let current = Box::pin(self.nova.open_reader(self.name, reader.priority)).await?;
                self.image.set_fetch_method(current.image.fetch_method());
                Err(MISSING_CHUNK.into())
            }
            fetched => Ok(fetched?),
        }
    }
}
