//! Keys, under which objects are put, and the names that others may have given theirs.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

use crate::{Result, StoreError};

/// Bytes of a key at most.
const MAX_KEY: usize = 128;

/// All but what RFC 3986 2.3 calls unreserved.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// Whether it may be a key: letters, digits and dashes.
pub(crate) fn is_key(key: &str) -> bool {
    (1..=MAX_KEY).contains(&key.len())
        && key.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
}

/// `BadLocation` for what is no key.
pub(crate) fn check(key: &str) -> Result<&str> {
    is_key(key).then_some(key).ok_or(StoreError::BadLocation)
}

/// Whether it names one thing on a server, and cannot be taken for a path or a command (OSSA-2014-012).
pub(crate) fn is_name(name: &str) -> bool {
    let odd = |c: char| c.is_control() || "/\\@;`?#".contains(c);
    !matches!(name, "" | "." | "..") && name.len() <= 255 && !name.contains(odd)
}

/// The name that a part of a URL stands for.
pub(crate) fn decode(part: &str) -> Option<String> {
    let name = percent_decode_str(part).decode_utf8().ok()?;
    is_name(&name).then(|| name.into_owned())
}

/// As a part of a URL.
pub(crate) fn encode(name: &str) -> impl std::fmt::Display {
    utf8_percent_encode(name, RESERVED)
}
