//! A cache of verified chunks of image data, stored in memory-mapped slots under a hard size limit.
//!
//! The crate deals only with bytes and digests. It knows nothing of image metadata, HTTP or Raft. A chunk is 1 MiB of
//! image data, identified by its BLAKE3 digest (its "name"). A manifest lists an image's chunks. Its BLAKE3 digest uses
//! a separate context, so a chunk can never be mistaken for a manifest.
//!
//! A chunk is verified when it is filled, on the first read after a restart, after its pages have left memory, and when
//! its last verification is older than the audit interval. `pool::slot` states the exact guarantee.
//!
//! | module | contents |
//! | --- | --- |
//! | `chunk`, `manifest`, `digest` | chunk digests, manifests, and computing both from a stream |
//! | `chunk_buffer`, `chunk_hasher` | cutting a stream into chunks, and hashing a chunk that arrives in pieces |
//! | `manifests` | durable storage of manifests in files |
//! | `pool` | mapped slots on disk and in memory: size limits, the index, the only `unsafe` code |
//! | `eviction`, `replay` | the eviction policy, free of I/O, and trace replay |
//! | `read`, `fill`, `cache` | a read's urgency and result; one fill per missing chunk; the read path |
//! | `sync` | the shared lock types, which concurrency tests replace |

mod cache;
mod chunk;
mod chunk_buffer;
mod chunk_hasher;
mod digest;
mod errors;
mod eviction;
mod fill;
mod manifest;
mod manifests;
mod pool;
mod read;
mod replay;
mod sync;
#[cfg(test)]
mod tests;

pub use cache::{
    Cache, Config, Damage, Keep, PendingChunks, Permit, Source, Stats, Whereabouts, Work,
};
pub use chunk::{
    CHUNK_SIZE, ChunkName, ChunkRef, chunk_index, chunk_len, chunk_offset, fingerprint,
    overlapping_chunks, range_in_chunk,
};
pub use chunk_buffer::ChunkBuffer;
pub use chunk_hasher::ChunkHasher;
pub use digest::ManifestBuilder;
pub use errors::Error;
pub use errors::FillError;
pub use manifest::{Manifest, ManifestName};
pub use manifests::Manifests;
pub use pool::LocalFile;
pub use pool::{Mappings, Reach, SEGMENT_SIZE, check_pool};
pub use read::{Cause, Found, Turn};
pub use replay::Replay;
