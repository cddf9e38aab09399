//! Asks a Glimpse upstream to hold a lazy image, so that its guests keep their data if the image is deleted,
//! deactivated or made private before the copy is complete. See [`glimpse_protocol::hold`].

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use glimpse_base::{ImageId, Timestamp, concurrency::spawn_blocking};
use glimpse_cache::{CHUNK_SIZE, ChunkName};
use glimpse_edge::{
    account::AccountError,
    caller::Caller,
    clock,
    data::{Reader, WRONG_CHUNK},
    error::EdgeError,
};
use glimpse_protocol::{
    batch,
    hold::{GONE, HEADER, HoldGrant},
    tickets::boolean_header_value,
};
use http::{HeaderValue, Method, StatusCode};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::error::LazyError;
use crate::cache::Nova;

const MAX_GRANT_BYTES: usize = 1 << 10;
const MAX_FRAME_BYTES: usize = batch::HEADER_BYTES + CHUNK_SIZE as usize;

/// The bounds for the time between two renewals.
const MIN_RENEWAL_INTERVAL: Duration = Duration::from_millis(100);
const MAX_RENEWAL_INTERVAL: Duration = Duration::from_secs(3600);

/// A hold that the upstream has granted. It does not implement `Debug`, because the token is secret.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Hold {
    pub(super) token: String,
    /// When the hold expires, by this host's clock.
    until: Timestamp,
}

impl Hold {
    /// Returns how long the hold is still valid.
    pub(super) fn remaining(&self) -> Duration {
        self.until.since(clock::now())
    }

    /// Returns the time after which to request the next hold.
    pub(super) fn renewal_delay(&self) -> Duration {
        (self.remaining() / 4).clamp(MIN_RENEWAL_INTERVAL, MAX_RENEWAL_INTERVAL)
    }
}

/// Requests a hold. Waits for at most `edge.health_timeout`.
pub(super) async fn request_image_hold(nova: &Nova, id: ImageId) -> Result<Hold, AccountError> {
    let path = &format!("/v2/images/{id}/glimpse/v1/hold");
    let send = nova.with_login(|caller: Arc<Caller>| async move {
        let make = || caller.build_authenticated_request(Method::POST, path);
        nova.plane.upstream.get(make, MAX_GRANT_BYTES).await
    });
    let body = timeout(nova.plane.config.edge.health_timeout, send).await;
    let grant: HoldGrant = serde_json::from_slice(&body.or(Err(EdgeError::Timeout))??)
        .or(Err(EdgeError::InvalidResponse("it is not a hold")))?;
    Ok(Hold {
        token: grant.token,
        until: clock::now().plus(Duration::from_secs(grant.expires_in)),
    })
}

/// Returns `Gone` if the image service confirms it within `edge.health_timeout`, and otherwise `Denied`. A status alone
/// proves nothing: a proxy without its route sends 404, and so does the service for an image that is no longer shared.
pub(super) async fn classify_denial(nova: &Nova, id: ImageId, denial: EdgeError) -> LazyError {
    // The question needs a valid token too.
    if denial == EdgeError::UpstreamStatus(StatusCode::UNAUTHORIZED) {
        return LazyError::Denied(denial);
    }

    let path = &format!("/v2/images/{id}");
    let ask = nova.with_login(|caller: Arc<Caller>| async move {
        let make = || {
            let mut request = caller.build_authenticated_request(Method::GET, path);
            request
                .headers_mut()
                .insert(GONE, boolean_header_value(true));
            request
        };
        let response = nova.plane.upstream.request(make).await?;
        if response.status() == StatusCode::UNAUTHORIZED {
            return Err(EdgeError::UpstreamStatus(response.status()));
        }
        let confirmation = response.headers().get(GONE);
        Ok(confirmation.is_some_and(|value| *value == id.to_string()))
    });
    match timeout(nova.plane.config.edge.health_timeout, Box::pin(ask)).await {
        Ok(Ok(true)) => LazyError::Gone,
        Ok(_) | Err(_) => LazyError::Denied(denial),
    }
}

/// Fetches and verifies a chunk of a held image. It does not enter the chunk cache, which serves other clients.
pub(super) async fn fetch_held_chunk(
    reader: Reader,
    token: &str,
    index: u32,
) -> Result<Bytes, EdgeError> {
    let (image, upstream) = (&reader.image, &reader.plane.upstream);
    let path = format!("/v2/images/{}/glimpse/v1/hold/chunks?at={index}", image.id);
    let make = || {
        let mut request = reader
            .caller
            .build_authenticated_request(Method::GET, &path);
        if let Ok(mut token) = HeaderValue::try_from(token) {
            token.set_sensitive(true);
            request.headers_mut().insert(HEADER, token);
        }
        request
    };
    let permit = reader.acquire_upstream_permit(reader.priority).await;
    let frame = upstream.get(make, MAX_FRAME_BYTES).await?;
    drop(permit);
    let (len, digest) = (image.chunk_len(index), image.chunk_digest(index));
    let verified = spawn_blocking(move || {
        let chunk = batch::decode(&frame, index, len).ok()?;
        (Some(ChunkName::of([&chunk])) == digest).then_some(chunk)
    });
    verified.await.ok().flatten().ok_or(WRONG_CHUNK)
}
