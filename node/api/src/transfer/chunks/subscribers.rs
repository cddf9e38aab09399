//! Subscriber keys tell the event streams of edges from those of anonymous clients.
//!
//! An edge has no credentials, and its tickets prove little: they arrive in the request body, and an anonymous download
//! may have produced them. A node therefore adds a subscriber key to each ticket that it gives to an authenticated
//! caller. The edge sends its keys in a header when it subscribes. A key has the form `SIGNATURE.PROJECT`, and grants
//! nothing except the use of that project's stream slots, and of its share of the list of edges. It changes daily, and
//! is accepted on the following day too.

use blake3::{Hash, Hasher};
use glimpse_protocol::tickets::{MAX_SUBSCRIBER_KEYS, SUBSCRIBER};
use glimpse_registry::View;
use http::{HeaderMap, HeaderValue};

use super::tickets::{derive_cluster_signing_key, unix_seconds};

const SECONDS_PER_DAY: u64 = 24 * 60 * 60;

/// Returns today's subscriber key for `project`.
pub(super) fn issue_subscriber_key(view: &View, project: &str) -> Option<HeaderValue> {
    let signature = sign_subscriber_key(view, project, unix_seconds() / SECONDS_PER_DAY)?;
    HeaderValue::try_from(format!("{signature}.{project}").into_bytes()).ok()
}

/// Returns the projects for which the request carries a valid subscriber key.
pub(super) fn verified_subscriber_projects<'a>(
    view: &View,
    headers: &'a HeaderMap,
) -> Vec<&'a str> {
    // A proxy may have joined the header's values with commas.
    let values = headers.get_all(SUBSCRIBER).into_iter();
    let keys = values.flat_map(|value| value.to_str().unwrap_or_default().split(','));
    let keys = keys.take(MAX_SUBSCRIBER_KEYS);
    keys.filter_map(|key| verify_subscriber_key(view, key.trim()))
        .collect()
}

/// Returns the project of a valid key.
fn verify_subscriber_key<'a>(view: &View, key: &'a str) -> Option<&'a str> {
    let (signature, project) = key.split_once('.')?;
    let signature = Hash::from_hex(signature).ok()?;
    let today = unix_seconds() / SECONDS_PER_DAY;
    // Accept tomorrow's key too, because the clock of the node that issued it may be ahead.
    (today.saturating_sub(1)..=today + 1)
        .any(|day| sign_subscriber_key(view, project, day) == Some(signature))
        .then_some(project)
}

fn sign_subscriber_key(view: &View, project: &str, day: u64) -> Option<Hash> {
    let key = derive_cluster_signing_key(view, "glimpse 2026 event subscriber v1")?;
    let mut signature = Hasher::new_keyed(&key);
    signature.update(&day.to_le_bytes());
    Some(signature.update(project.as_bytes()).finalize())
}
