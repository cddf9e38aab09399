//! Tracks approximately which peers have which chunks cached.
//!
//! On request, each node sends a Bloom filter of its chunk digests (Bloom, 1970). A stale filter or a false positive is
//! cheap, because a peer that lacks the chunk says so at once.

use std::{collections::HashMap, time::Instant};

use bytes::Bytes;
use glimpse_cache::ChunkName;
use parking_lot::Mutex;
use tokio::sync::OnceCell;

/// Filter bits per chunk. With four bits set per digest, the false positive rate is about 2 in 1,000.
const BITS_PER_CHUNK: usize = 16;
const HASH_COUNT: usize = 4;

/// Which chunks each peer has cached, as Bloom filters.
#[derive(Default)]
pub(crate) struct PeerInventories {
    /// Each peer's latest Bloom filter of its cached chunks, by Raft ID.
    pub(super) filters: Mutex<HashMap<u64, BloomFilter>>,
    /// When the peers were last asked for their Bloom filters.
    pub(super) refreshed_at: Mutex<Option<Instant>>,
    pub(super) first_round: OnceCell<()>,
    /// When this node last built the Bloom filter of its own cached chunks, and that filter.
    pub(super) local_filter: tokio::sync::Mutex<Option<(Instant, Bytes)>>,
}

/// A Bloom filter of the chunks in one node's cache.
pub(super) struct BloomFilter(pub(super) Bytes);

impl BloomFilter {
    pub(super) fn from_digests(names: &[ChunkName]) -> Self {
        let mut bytes = vec![0_u8; (names.len() * BITS_PER_CHUNK).div_ceil(8)];
        for name in names {
            for (byte, bit) in bloom_bit_positions(*name, bytes.len()) {
                bytes[byte] |= bit;
            }
        }
        Self(bytes.into())
    }

    pub(super) fn contains(&self, name: ChunkName) -> bool {
        let mut bits = bloom_bit_positions(name, self.0.len());
        !self.0.is_empty() && bits.all(|(byte, bit)| self.0[byte] & bit != 0)
    }
}

/// Returns the byte index and mask of each bit that a digest sets in a filter of `bytes` bytes. The digest is already a
/// hash, so its parts are used directly.
fn bloom_bit_positions(name: ChunkName, bytes: usize) -> impl Iterator<Item = (usize, u8)> {
    let bits = (bytes as u64 * 8).max(1);
    (0..HASH_COUNT).map(move |at| {
        let (parts, _) = name.0.as_chunks::<8>();
        let bit = (u64::from_le_bytes(parts[at]) % bits) as usize;
        (bit / 8, 1 << (bit % 8))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bloom_filter_has_no_false_negatives() {
        let name = |number: u32| ChunkName::of([number.to_le_bytes()]);
        let held: Vec<ChunkName> = (0..10_000).map(name).collect();
        let filter = BloomFilter::from_digests(&held);
        assert_eq!(filter.0.len(), 20_000);
        assert!(held.iter().all(|name| filter.contains(*name)));
        let wrong = (10_000..20_000).filter(|number| filter.contains(name(*number)));
        assert!(wrong.count() < 60);
        assert!(!BloomFilter::from_digests(&[]).contains(name(1)));
    }
}
