//! Location URLs of the `http` driver: `http(s)://host[:port]/path[?query]`.
//!
//! A location comes from a user, is stored, and is shown to other users. It may therefore contain only URI characters
//! (RFC 3986 2), except `;`, which shells and headers treat as a separator (OSSA-2014-012). Its path may not contain
//! `..` segments.

use crate::{Result, StoreError};

/// Maximum length of a location URL, in bytes.
const MAX_URL_BYTES: usize = 255;

/// Fails with `BadLocation` if `url` is not a valid location.
pub(super) fn validate_url(url: &str) -> Result<()> {
    let (scheme, rest) = url.split_once("://").ok_or(StoreError::BadLocation)?;
    let known = scheme.eq_ignore_ascii_case("http") || scheme.eq_ignore_ascii_case("https");
    let is_allowed =
        |byte: u8| byte.is_ascii_alphanumeric() || b"-._~:/?#[]@!$&'()*+,=%".contains(&byte);
    if !known || url.len() > MAX_URL_BYTES || !rest.bytes().all(is_allowed) {
        return Err(StoreError::BadLocation);
    }
    let path = rest.split(['?', '#']).next().unwrap_or_default();
    let (host, path) = path.split_once('/').unwrap_or((path, ""));
    let is_parent = |segment: &str| segment.to_ascii_lowercase().replace("%2e", ".") == "..";
    if host.is_empty() || host.starts_with(':') || path.split('/').any(is_parent) {
        return Err(StoreError::BadLocation);
    }
    Ok(())
}
