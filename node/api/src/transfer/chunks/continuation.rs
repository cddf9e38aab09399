//! Continuation tokens let an edge finish a download after the caller's auth token has expired.
//!
//! A node authenticates a download once, but an edge turns one download into many chunk requests. The edge therefore
//! asks for a continuation token when the download starts, and sends it with those requests. The token holds the
//! caller's identity, signed for one image and one auth token. It replaces only authentication: every chunk request is
//! still checked against the image's current record, its members and the policy. No other route accepts the token, so
//! it cannot be used to obtain a new one.

use std::sync::Arc;

use blake3::{Hash, Hasher};
use glimpse_auth::{Context, policy};
use glimpse_protocol::tickets::CONTINUATION;
use glimpse_registry::image::{Image, ImageId};
use http::{HeaderMap, HeaderValue};
use serde::{Deserialize, Serialize};

use super::tickets::{signing_key, unix_seconds};
use crate::state::ApiState;

/// The signed part of a continuation token.
#[derive(Serialize, Deserialize)]
struct Claims {
    /// When the token was issued, in Unix seconds.
    issued_at: u64,
    caller: Context,
}

/// Returns whether the client requested a continuation token and this node issues them.
pub(crate) fn is_requested(app: &ApiState, headers: &HeaderMap) -> bool {
    headers.get(CONTINUATION).is_some_and(|value| value == "?1")
        && app.config.api.chunks
        && !app.config.api.continuation_ttl.is_zero()
}

/// Returns a continuation token for a download that has just been authorized, if the client requested one. Anonymous
/// callers get none, because they have no auth token that could expire.
pub(crate) fn issue(
    app: &ApiState,
    context: &Context,
    image: &Image,
    headers: &HeaderMap,
) -> Option<HeaderValue> {
    if !is_requested(app, headers) || context.read_only {
        return None;
    }
    let claims = Claims {
        issued_at: unix_seconds(),
        caller: context.clone(),
    };
    let claims = serde_json::to_vec(&claims).ok()?;
    let signature = sign(app, image, headers, &claims)?;
    HeaderValue::try_from(format!("{}.{signature}", hex::encode(claims))).ok()
}

/// Returns the caller named in the request's continuation token. Returns `None` if there is no valid token for the
/// image `id`, and the request must then be authenticated as usual.
pub(crate) fn authenticate(app: &ApiState, id: &str, headers: &HeaderMap) -> Option<Arc<Context>> {
    let (claims, signature) = headers.get(CONTINUATION)?.to_str().ok()?.split_once('.')?;
    let (claims, id) = (hex::decode(claims).ok()?, id.parse::<ImageId>().ok()?);
    let image = app.registry.image_local(id).ok()??;
    // `Hash` compares in constant time.
    if sign(app, &image, headers, &claims)? != Hash::from_hex(signature).ok()? {
        return None;
    }
    let Claims {
        issued_at,
        mut caller,
    } = serde_json::from_slice(&claims).ok()?;
    if unix_seconds().saturating_sub(issued_at) >= app.config.api.continuation_ttl.as_secs() {
        return None;
    }
    // Evaluate `context_is_admin` again, because the policy may have changed.
    caller.is_admin = false;
    caller.is_admin = policy::is_admin(&app.policy, &caller);
    Some(Arc::new(caller))
}

/// Signs `claims` for one image and for the auth token in `headers`.
fn sign(app: &ApiState, image: &Image, headers: &HeaderMap, claims: &[u8]) -> Option<Hash> {
    let key = signing_key(&app.registry.read_local(), "glimpse 2026 continuation v1")?;
    let auth_token = glimpse_auth::token(headers).map(HeaderValue::as_bytes);
    let mut signature = Hasher::new_keyed(&key);
    // Include the creation time, because a later image may reuse the ID.
    signature.update(&image.id.0);
    signature.update(&image.created_at.0.to_le_bytes());
    signature.update(blake3::hash(auth_token.unwrap_or_default()).as_bytes());
    Some(signature.update(claims).finalize())
}
