//! The note on each object that says who put it. A bucket, container or pool may be shared with another service, whose
//! objects are never cleaned up; and a put whose answer was lost has to know its own object.

/// Of one put. The key is a part of it because copies and clones inherit the notes of what they are made from.
pub(crate) fn new(owner: &str, key: &str) -> String {
    format!("{owner}/{key}/{:016x}", rand::random::<u64>())
}

/// Whether a note says that this owner put the object under this key.
pub(crate) fn is_of(mark: Option<&str>, owner: &str, key: &str) -> bool {
    mark.is_some_and(|mark| mark.starts_with(&format!("{owner}/{key}/")))
}

/// Its end: 16 hexadecimal digits that no other has.
pub(crate) fn nonce_of(mark: &str) -> &str {
    mark.rsplit('/').next().unwrap_or(mark)
}
