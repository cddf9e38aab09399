//! The cached block indexes, and the results of comparing images with their base images.

use std::{sync::Arc, time::Duration};

use foyer_memory::{CacheBuilder, LruConfig};
use glimpse_config::CacheConfig;
use glimpse_protocol::{batch::Encoder, blocks::BlockIndex};

/// Maximum number of pairs of images whose comparison is remembered.
const MAX_REMEMBERED_PAIRS: u64 = 4096;

/// How long a comparison is remembered. Only after this time is a failed read retried or an evicted index built again,
/// so that indexes that do not fit into memory together are not rebuilt all the time.
const PAIR_TTL: Duration = Duration::from_secs(600);

/// The digest of a manifest, or a hash of two such digests.
pub type Key = [u8; 32];

/// The block indexes of the base images that were used most recently.
pub struct BaseIndexes {
    /// Encodes the frames that this node sends to other sites.
    pub encoder: Encoder,
    /// The memory for all indexes (`cache.delta_index_memory`).
    pub max_bytes: usize,
    /// The indexes, by the digest of the base image's manifest.
    pub indexes: foyer_memory::Cache<Key, Arc<BlockIndex>>,
    /// For each pair of images, whether deltas are worthwhile and the base image was indexed.
    pub pairs: moka::sync::Cache<Key, bool>,
}

impl BaseIndexes {
    pub(crate) fn new(config: &CacheConfig) -> Self {
        let max_bytes = usize::try_from(config.delta_index_memory).unwrap_or(usize::MAX);
        let indexes = CacheBuilder::new(max_bytes.max(1))
            .with_shards(1)
            .with_eviction_config(LruConfig::default())
            .with_weighter(|_: &Key, index: &Arc<BlockIndex>| size_of::<Key>() + index.memory())
            .build();
        let pairs = moka::sync::Cache::builder().max_capacity(MAX_REMEMBERED_PAIRS);
        Self {
            encoder: Encoder::default(),
            max_bytes,
            indexes,
            pairs: pairs.time_to_live(PAIR_TTL).build(),
        }
    }
}
