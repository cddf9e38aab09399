//! The header fields that an edge adds to messages, and reads from other edges.

use http::{HeaderMap, HeaderName, HeaderValue, header};

/// Response header that says what the data was verified against.
pub(crate) const VERIFIED: HeaderName = HeaderName::from_static("glimpse-verified");

/// The `Cache-Status` header (RFC 9211).
pub(crate) const CACHE_STATUS: HeaderName = HeaderName::from_static("cache-status");

/// Response header that marks a response as served offline. Its value is the number of seconds for which the upstream
/// has been unreachable.
pub(crate) const OFFLINE: &str = "glimpse-offline";

const PSEUDONYM: &str = "glimpse-";

/// Generates a random name that identifies this edge process in `Via` headers.
pub(crate) fn generate_via_pseudonym() -> String {
    format!("{PSEUDONYM}{:016x}", rand::random::<u64>())
}

/// Returns the names, taken from `Via`, of the edges that a request has passed through.
pub(crate) fn edge_names_in_via_header(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    let lists = headers.get_all(header::VIA).iter();
    let words = lists.flat_map(|list| list.as_bytes().split(|byte| b", ".contains(byte)));
    let words = words.filter_map(|word| std::str::from_utf8(word).ok());
    words.filter(|word| {
        word.strip_prefix(PSEUDONYM)
            .is_some_and(|number| number.len() == 16)
    })
}

/// Copies a secret header value for keeping, because the original keeps the whole read buffer alive. Returns `None` if
/// the value is longer than `max_bytes`.
pub(crate) fn copy_sensitive_header_value(
    value: &HeaderValue,
    max_bytes: usize,
) -> Option<HeaderValue> {
    let bytes = Some(value.as_bytes()).filter(|bytes| bytes.len() <= max_bytes)?;
    let mut copy = HeaderValue::from_bytes(bytes).ok()?;
    copy.set_sensitive(true);
    Some(copy)
}
