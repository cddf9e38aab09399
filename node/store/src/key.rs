//! Validation of the keys that objects are stored under, and of the object names that other software may have chosen.

use glimpse_config::sections::store::is_safe_path_segment;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

use crate::{Result, StoreError};

/// Maximum length of a key, in bytes.
const MAX_KEY_BYTES: usize = 128;

/// All characters except those that RFC 3986 2.3 calls unreserved.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// Returns true if `key` is a valid key: 1 to 128 ASCII letters, digits and dashes.
pub(crate) fn is_valid_object_key(key: &str) -> bool {
    (1..=MAX_KEY_BYTES).contains(&key.len())
        && key.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
}

/// Returns `key` if it is valid, and `BadLocation` otherwise.
pub(crate) fn validate_key(key: &str) -> Result<&str> {
    is_valid_object_key(key)
        .then_some(key)
        .ok_or(StoreError::BadLocation)
}

/// Percent-decodes a URL segment. Returns `None` if the result is not a valid name.
pub(crate) fn percent_decode_name(part: &str) -> Option<String> {
    let name = percent_decode_str(part).decode_utf8().ok()?;
    is_safe_path_segment(&name).then(|| name.into_owned())
}

/// Percent-encodes a name for use as a URL segment.
pub(crate) fn percent_encode_name(name: &str) -> impl std::fmt::Display {
    utf8_percent_encode(name, RESERVED)
}
