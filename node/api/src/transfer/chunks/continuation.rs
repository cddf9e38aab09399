//! Continuation tokens let an edge finish a download after the caller's auth token has expired.
//!
//! A node authenticates a download once, but an edge turns one download into many chunk requests. The edge therefore
//! asks for a continuation token when the download starts, and sends it with those requests. The token holds the
//! caller's identity, signed for one image and one auth token. It replaces only authentication: every chunk request is
//! still checked against the image's current record, its members and the policy. No other route accepts the token.
//!
//! A token is valid for five minutes. The response to a request for a later chunk than before carries a renewed one,
//! until `api.continuation_ttl` has passed since the first was issued.

use std::sync::Arc;

use blake3::{Hash, Hasher};
use glimpse_auth::{AuthRequest, Context, policy};
use glimpse_base::ImageId;
use glimpse_model::image::Image;
use glimpse_protocol::tickets::CONTINUATION;
use http::{HeaderMap, HeaderValue, Method};
use serde::{Deserialize, Serialize};

use super::{continuation_keys, tickets::unix_seconds};
use crate::state::ApiState;

/// How long one token is valid. It must not exceed the period of a key in `continuation_keys`.
const LIFETIME_SECONDS: u64 = 5 * 60;

/// How far the clock of the node that issued a token may be ahead.
const MAX_CLOCK_SKEW_SECONDS: u64 = 60;

/// The signed part of a continuation token.
#[derive(Serialize, Deserialize)]
struct Claims {
    /// When the download's first token was issued, in Unix seconds.
    started_at: u64,
    /// When this token was issued, in Unix seconds.
    issued_at: u64,
    /// The lowest chunk index whose request renews this token.
    next_chunk: u32,
    caller: Context,
}

impl Claims {
    fn is_valid_at(&self, now: u64, ttl_seconds: u64) -> bool {
        self.started_at.max(self.issued_at) <= now + MAX_CLOCK_SKEW_SECONDS
            && now.saturating_sub(self.issued_at) < LIFETIME_SECONDS
            && now.saturating_sub(self.started_at) < ttl_seconds
    }
}

/// Returns whether the client requested a continuation token and this node issues them.
pub(crate) fn is_continuation_requested(app: &ApiState, headers: &HeaderMap) -> bool {
    headers.get(CONTINUATION).is_some_and(|value| value == "?1")
        && app.config.api.chunks
        && !app.config.api.continuation_ttl.is_zero()
}

/// Returns the first continuation token for a download that has just been authorized. Anonymous callers get none,
/// because they have no auth token that could expire.
pub(crate) async fn issue_continuation_token(
    app: &ApiState,
    image: &Image,
    headers: &HeaderMap,
) -> Option<HeaderValue> {
    // The access rules of an application credential apply per method and path, and the token bypasses them.
    // Authenticate the request that the token will be used for.
    let path = format!("/v2/images/{}/glimpse/v1/chunks", image.id);
    let method = Method::GET;
    let call = AuthRequest {
        method: &method,
        path: &path,
        headers,
    };
    let caller = app.auth.caller(&call, &app.policy).await.ok()?;
    if caller.read_only {
        return None;
    }
    let now = unix_seconds();
    let claims = Claims {
        started_at: now,
        issued_at: now,
        next_chunk: 0,
        caller: Context::clone(&caller),
    };
    encode_continuation_token(app, image, headers, &claims)
}

/// Returns a renewed token if the request has a valid one and `indexes` go beyond the chunks requested before.
pub(super) async fn renew_continuation_token(
    app: &ApiState,
    image: &Image,
    headers: &HeaderMap,
    indexes: &[u32],
) -> Option<HeaderValue> {
    let mut claims = verify_continuation_token(app, image, headers)?;
    let last = indexes.iter().copied().max()?;
    if last < claims.next_chunk {
        return None;
    }
    continuation_keys::rotate_continuation_keys(app).await;
    claims.issued_at = unix_seconds();
    claims.next_chunk = last.checked_add(1)?;
    encode_continuation_token(app, image, headers, &claims)
}

/// Returns the caller named in the request's continuation token. Returns `None` if there is no valid token for the
/// image `id`, and the request must then be authenticated as usual.
pub(crate) fn authenticate_continuation_token(
    app: &ApiState,
    id: &str,
    headers: &HeaderMap,
) -> Option<Arc<Context>> {
    if !headers.contains_key(CONTINUATION) {
        return None;
    }
    let id = id.parse::<ImageId>().ok()?;
    let image = app.registry.image_local(id).ok()??;
    let mut caller = verify_continuation_token(app, &image, headers)?.caller;
    // Evaluate `context_is_admin` again, because the policy may have changed.
    caller.is_admin = false;
    caller.is_admin = policy::is_admin(&app.policy, &caller);
    Some(Arc::new(caller))
}

fn encode_continuation_token(
    app: &ApiState,
    image: &Image,
    headers: &HeaderMap,
    claims: &Claims,
) -> Option<HeaderValue> {
    let json = serde_json::to_vec(claims).ok()?;
    let signature = sign_continuation_claims(app, image, headers, claims.issued_at, &json)?;
    HeaderValue::try_from(format!("{}.{signature}", hex::encode(json))).ok()
}

/// Returns the claims of the request's continuation token, if it is valid for `image` now.
fn verify_continuation_token(app: &ApiState, image: &Image, headers: &HeaderMap) -> Option<Claims> {
    let (json, signature) = headers.get(CONTINUATION)?.to_str().ok()?.split_once('.')?;
    let json = hex::decode(json).ok()?;
    let claims: Claims = serde_json::from_slice(&json).ok()?;
    let expected = sign_continuation_claims(app, image, headers, claims.issued_at, &json)?;
    let ttl = app.config.api.continuation_ttl.as_secs();
    // `Hash` compares in constant time.
    let is_signed = expected == Hash::from_hex(signature).ok()?;
    (is_signed && claims.is_valid_at(unix_seconds(), ttl)).then_some(claims)
}

/// Signs `claims` for one image and for the auth token in `headers`, with the key for the time `issued_at`.
fn sign_continuation_claims(
    app: &ApiState,
    image: &Image,
    headers: &HeaderMap,
    issued_at: u64,
    claims: &[u8],
) -> Option<Hash> {
    let key = continuation_keys::continuation_key_at(&app.registry.read_local(), issued_at)?;
    let auth_token = glimpse_auth::token(headers).map(HeaderValue::as_bytes);
    let mut signature = Hasher::new_keyed(&key);
    // Include the creation time, because a later image may reuse the ID.
    signature.update(&image.id.0);
    signature.update(&image.created_at.0.to_le_bytes());
    signature.update(blake3::hash(auth_token.unwrap_or_default()).as_bytes());
    Some(signature.update(claims).finalize())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn continuation_token_is_valid_only_within_lifetime() {
        let claims = Claims {
            started_at: 1000,
            issued_at: 5000,
            next_chunk: 0,
            caller: Context::default(),
        };
        for (now, is_valid) in [(4939, false), (4940, true), (5299, true), (5300, false)] {
            assert_eq!(claims.is_valid_at(now, 86_400), is_valid, "{now}");
        }
        assert!(!claims.is_valid_at(5000, 4000));
    }
}
