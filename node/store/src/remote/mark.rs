//! The ownership mark, a metadata value on each object that records which upload created it.
//!
//! A bucket, container or pool may be shared with another service, whose objects must never be cleaned up. An upload
//! whose response was lost also has to recognize its own object.

/// Creates a unique mark for one upload. It includes the key because copies and clones inherit their source's metadata.
pub(crate) fn new(owner: &str, key: &str) -> String {
    format!("{owner}/{key}/{:016x}", rand::random::<u64>())
}

/// Returns true if `mark` shows that `owner` uploaded the object under `key`.
pub(crate) fn is_own_mark(mark: Option<&str>, owner: &str, key: &str) -> bool {
    mark.is_some_and(|mark| mark.starts_with(&format!("{owner}/{key}/")))
}

/// Returns the mark's unique suffix of 16 hexadecimal digits.
pub(crate) fn nonce_of(mark: &str) -> &str {
    mark.rsplit('/').next().unwrap_or(mark)
}
