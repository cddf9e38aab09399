//! The urgency and the result of reading one chunk from the cache.

use bytes::Bytes;

/// The verified bytes of a chunk, and how they were obtained.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Found {
    /// The chunk's bytes: either a slice of a mapping, which pins its slot until dropped, or a heap buffer.
    pub bytes: Bytes,
    /// Whether the read was a hit, or why it had to wait.
    pub cause: Cause,
    /// Whether the chunk is stored in one of the tiers.
    pub pooled: bool,
}

/// How urgently the caller needs a chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Turn {
    /// The caller needs the chunk now.
    Due,
    /// A prefetch: the chunk is fetched only if a slot is available. Otherwise the call fails with
    /// [`Error::NoRoom`](crate::Error::NoRoom) without waiting, and the caller asks again when it needs the chunk.
    Ahead,
}

/// Why a chunk could not be returned immediately. Variants are ordered from best to worst.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    /// The chunk was returned immediately.
    #[default]
    Hit,
    /// The chunk was cached but had to be verified first: after a restart, because its pages had left memory, or
    /// because its last verification was too old.
    Check,
    /// The read waited for another reader that was already fetching or verifying the chunk.
    Shared,
    /// The chunk was never cached, or was evicted too long ago to be remembered.
    Absent,
    /// The chunk was evicted recently.
    Evicted,
    /// The chunk's slot held other data, because an unclean shutdown had left the index out of date.
    Stale,
    /// The chunk's slot was corrupt.
    Damaged,
}
