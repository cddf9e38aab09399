//! The ownership mark, a metadata value on each object that records which upload created it.
//!
//! The mark has two uses. It keeps cleanups from removing the objects of another service that shares the bucket,
//! container or pool. It also lets an upload whose final response was lost recognize the object that it created.

/// Creates the unique metadata value (mark) that identifies one upload's object. It includes the key, so that a copy or
/// clone that inherits the metadata under another name is not mistaken for an object of this store.
pub(crate) fn new_ownership_mark(owner: &str, key: &str) -> String {
    format!("{owner}/{key}/{:016x}", rand::random::<u64>())
}

/// Returns true if `mark` shows that `owner` uploaded the object under `key`.
pub(crate) fn ownership_mark_matches(mark: Option<&str>, owner: &str, key: &str) -> bool {
    mark.is_some_and(|mark| mark.starts_with(&format!("{owner}/{key}/")))
}

/// Returns the ID of the cluster that uploaded the object, with which every owner starts. Returns `None` if the mark was
/// made for another key.
pub(crate) fn ownership_mark_cluster(mark: &str, key: &str) -> Option<String> {
    let (owner, _) = mark.split_once(&format!("/{key}/"))?;
    Some(owner.split_once('/')?.0.to_owned())
}

/// Returns the mark's unique suffix of 16 hexadecimal digits.
pub(crate) fn ownership_mark_nonce(mark: &str) -> &str {
    mark.rsplit('/').next().unwrap_or(mark)
}
