//! Replays traces of chunk reads through the disk cache's real eviction policy and through other policies for
//! comparison. The simulated caches track only chunk identifiers and hold no data.

mod admission;
mod plot;
mod policies;
mod traces;

pub(crate) use admission::{RULES, simulate_cache_traffic};
use glimpse_base::random::Random;
pub(crate) use plot::draw;
pub(crate) use policies::{POLICIES, belady_optimal, fetched_images};
pub(crate) use traces::{SLOTS, Trace, WORKLOADS};

/// One read of one chunk.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ChunkRead {
    pub(crate) image: u32,
    pub(crate) chunk: u32,
    /// The client that makes the read. Each client reads one image, or a part of one.
    pub(crate) client: u32,
}

impl ChunkRead {
    /// Returns the number that stands in for the chunk's digest.
    pub(crate) fn digest(self) -> u64 {
        // Real digests are hashes, so scramble the bits.
        Random::new(u64::from(self.image) << 32 | u64::from(self.chunk)).next_u64()
    }
}
