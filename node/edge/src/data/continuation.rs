//! Lets a long download outlive the caller's auth token, with a continuation token from a Glimpse upstream.
//!
//! The edge requests the continuation token when a download starts, and never caches it with an authorization. An auth
//! token that has expired therefore cannot start a download that fetches from the upstream. The token is valid
//! for minutes, and the upstream renews it in its chunk responses.

use std::{sync::Arc, time::Duration};

use glimpse_protocol::tickets::CONTINUATION;
use http::{HeaderMap, HeaderValue};
use tokio::time::{Instant, timeout};

use super::{FetchMethod, Reader};
use crate::{error::EdgeError, headers};

/// Maximum length of a continuation token in bytes. A longer one could make the upstream reject a chunk request.
const MAX_CONTINUATION_BYTES: usize = 4 << 10;

/// How long a continuation token may go without renewal before the edge requests a new one.
const REFRESH_AFTER: Duration = Duration::from_secs(60);

impl Reader {
    /// Returns the continuation token for a chunk request. If it has not been renewed lately, also requests a new one
    /// in the background, which succeeds while the auth token is valid. That is needed after a pause, and if the
    /// upstream is an edge, which renews nothing when it serves a chunk itself.
    pub(super) fn continuation_token(&self) -> Option<HeaderValue> {
        let mut stored = self.caller.continuation.lock();
        let (token, refreshed_at) = stored.as_mut()?;
        if refreshed_at.elapsed() >= REFRESH_AFTER {
            *refreshed_at = Instant::now();
            glimpse_base::concurrency::spawn(fetch_and_store_continuation_token(self.clone()));
        }
        Some(token.clone())
    }

    /// Stores the renewed continuation token from the headers of a chunk response, if there is one.
    pub(super) fn store_renewed_continuation_token(&self, response: &HeaderMap) {
        if let Some(token) = extract_continuation_token(response) {
            *self.caller.continuation.lock() = Some((token, Instant::now()));
        }
    }

    /// Requests a continuation token for this client's later chunk requests, and waits for it for at most
    /// `edge.health_timeout`. Fails only if the upstream denies the client access. After any other failure the download
    /// depends on the auth token alone.
    pub async fn request_continuation_token(&self) -> Result<(), EdgeError> {
        if self.image.fetch_method() != FetchMethod::Chunks || self.plane.upstream.is_offline() {
            return Ok(());
        }
        // Use a task, so that a token that arrives after the timeout is still stored.
        let task =
            glimpse_base::concurrency::spawn(fetch_and_store_continuation_token(self.clone()));
        match timeout(self.plane.config.edge.health_timeout, task).await {
            Ok(Ok(Err(failure))) if failure.is_denial() => {
                let authorizations = &self.plane.authorizations;
                authorizations.invalidate_caller(self.image.id, &self.caller);
                Err(failure)
            }
            Ok(_) | Err(_) => Ok(()),
        }
    }
}

/// Fetches a continuation token and stores it in the reader's `Caller`. Concurrent downloads of one image with the same
/// credentials share one request.
async fn fetch_and_store_continuation_token(reader: Reader) -> Result<(), EdgeError> {
    let plane = Arc::clone(&reader.plane);
    let caller = Arc::clone(&reader.caller);
    let key = blake3::keyed_hash(&caller.key, &reader.image.tag);
    let fetch = || fetch_continuation_token(reader);
    let flight = plane.images.continuations.run(key.into(), || None, fetch);
    if let Some(token) = flight.await.or(Err(EdgeError::Busy))?? {
        *caller.continuation.lock() = Some((token, Instant::now()));
    }
    Ok(())
}

async fn fetch_continuation_token(reader: Reader) -> Result<Option<HeaderValue>, EdgeError> {
    let id = reader.image.id;
    let make = || reader.caller.head_request_with_flag(id, CONTINUATION);
    let response = reader.plane.upstream.request_ok(make).await?;
    Ok(extract_continuation_token(response.headers()))
}

fn extract_continuation_token(response: &HeaderMap) -> Option<HeaderValue> {
    headers::copy_sensitive_header_value(response.get(CONTINUATION)?, MAX_CONTINUATION_BYTES)
}
