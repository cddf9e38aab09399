//! Subscriber keys tell the event streams of edges from those of anonymous clients.
//!
//! An edge has no credentials, and its tickets prove little: they arrive in the request body, and an anonymous download
//! may have produced them. A node therefore adds a subscriber key to each ticket that it gives to an authenticated
//! caller. The edge sends the key in a header when it subscribes. The key grants nothing except the use of the stream
//! slots that anonymous clients may not take. It changes daily, and is accepted on the following day too.

use blake3::Hash;
use glimpse_protocol::tickets::SUBSCRIBER;
use glimpse_registry::View;
use http::{HeaderMap, HeaderValue};

use super::tickets::{signing_key, unix_seconds};

const SECONDS_PER_DAY: u64 = 24 * 60 * 60;

/// Returns today's subscriber key.
pub(super) fn issue(view: &View) -> Option<HeaderValue> {
    let key = key_for_day(view, unix_seconds() / SECONDS_PER_DAY)?;
    HeaderValue::from_str(&key.to_hex()).ok()
}

/// Returns whether the request carries a valid subscriber key.
pub(super) fn has_valid_key(view: &View, headers: &HeaderMap) -> bool {
    let Some(Ok(sent)) = headers.get(SUBSCRIBER).map(Hash::from_hex) else {
        return false;
    };
    let today = unix_seconds() / SECONDS_PER_DAY;
    // Accept tomorrow's key too, because the clock of the node that issued it may be ahead.
    (today.saturating_sub(1)..=today + 1).any(|day| key_for_day(view, day) == Some(sent))
}

fn key_for_day(view: &View, day: u64) -> Option<Hash> {
    let key = signing_key(view, "glimpse 2026 event subscriber v1")?;
    Some(blake3::keyed_hash(&key, &day.to_le_bytes()))
}
