//! The interface through which the caller supplies chunks on a cache miss.

use bytes::Bytes;

use crate::errors::{Error, FillError};

/// Where the cache reads a chunk from on a miss. Fetching and storing one missing chunk is called a "fill".
pub trait Source: Send + Sync + 'static {
    /// Waits for a permit to do `work` for this source. Returning `None` makes the cache use one of its own permits. A
    /// fill never requests a permit while it holds another.
    fn permit(&self, _work: Work) -> impl Future<Output = Option<Permit>> + Send {
        std::future::ready(None)
    }

    /// Called when another reader starts waiting for the same chunk while the fill is still waiting for a permit.
    fn joined(&self) {}

    /// Returns which cache tiers should store the chunk that the latest call to `read` returned.
    fn keep(&self) -> Keep {
        Keep::Both
    }

    /// Returns true if the chunk belongs to an image that is too large to stay in the memory tier. The chunk then goes
    /// straight to the disk tier if possible.
    fn is_large(&self) -> bool {
        false
    }

    /// Returns true if the source itself has checked the bytes of the latest call to `read` against the chunk's digest.
    fn has_verified(&self) -> bool {
        false
    }

    /// Lets the source store the verified bytes of an image that is not large in a place of its own. It then returns
    /// them in one piece, and no tier gets them. May block.
    fn store(&self, _pieces: &[Bytes]) -> Option<Bytes> {
        None
    }

    /// Reads exactly the `len` bytes of the chunk. A short read is an error.
    fn read(&self, len: u32) -> impl Future<Output = Result<Vec<Bytes>, String>> + Send;

    /// Reads the chunk for the cache. A source overrides this to pass a typed error to `Cache::read_chunk_with_typed_error`.
    fn read_typed(&self, len: u32) -> impl Future<Output = Result<Vec<Bytes>, FillError>> + Send {
        async move {
            self.read(len)
                .await
                .map_err(|text| FillError::Cache(Error::Source(text)))
        }
    }
    /// Called when corruption is found, so that the source can log it. Only the source knows what the chunk belongs to.
    fn damaged(&self, _damage: Damage) {}
}

/// The work for which the cache asks a source for a concurrency permit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Work {
    /// Verifying a cached chunk, which may need to read its pages from disk.
    Check,
    /// Reading from the source.
    Read,
}

/// A permit for some work, released when dropped.
pub type Permit = Box<dyn Send>;

/// Which tiers store a chunk that was read from a source.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Keep {
    /// Store the chunk in memory, then on disk in the background. For sources that are slower to read than the disk.
    #[default]
    Both,
    /// Store the chunk in memory. Write it to disk only if it is fetched again after it has left memory. For sources
    /// that are as fast as the disk.
    DiskOnRefetch,
    /// Memory only, never disk.
    Memory,
}

/// Where bytes were found that did not match their digest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Damage {
    /// In the memory tier. The chunk is filled again.
    Memory,
    /// In the disk tier. The chunk is filled again.
    Slot {
        /// The number of the segment file.
        segment: u32,
        /// The slot's index in the segment. Each slot has [`CHUNK_SIZE`](crate::CHUNK_SIZE) bytes.
        slot: u32,
    },
    /// In the data that the source returned.
    Source,
}
