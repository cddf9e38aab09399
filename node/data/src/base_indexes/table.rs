//! The cached block indexes, and the results of comparing images with their base images.

use std::{sync::Arc, time::Duration};

use foyer_memory::{CacheBuilder, LruConfig};
use glimpse_base::concurrency::single_flight::SingleFlight;
use glimpse_config::CacheConfig;
use glimpse_protocol::{batch::Encoder, blocks::BlockIndex};
use tokio::sync::Semaphore;

/// Maximum number of pairs of images that are being compared or that wait for an index.
const MAX_CONCURRENT_PAIRS: usize = 8;

/// Maximum number of indexes that are built at a time.
const MAX_CONCURRENT_BUILDS: usize = 2;

/// Maximum number of pairs of images whose comparison is remembered.
const MAX_REMEMBERED_PAIRS: u64 = 4096;

/// How long a comparison is remembered. Only after this time is a failed read retried or an evicted index built again,
/// so that indexes that do not fit into memory together are not rebuilt all the time.
const PAIR_TTL: Duration = Duration::from_secs(600);

/// The digest of a manifest, or a hash of two such digests.
pub(super) type Key = [u8; 32];

/// The block indexes of the base images that were used most recently.
pub struct BaseIndexes {
    /// Encodes the frames that this node sends to other sites.
    pub encoder: Encoder,
    pub(super) max_bytes: usize,
    pub(super) indexes: foyer_memory::Cache<Key, Arc<BlockIndex>>,
    /// For each pair of images, whether deltas are worthwhile and the base image was indexed.
    pub(super) pairs: moka::sync::Cache<Key, bool>,
    pub(super) comparisons: SingleFlight<()>,
    pub(super) builds: SingleFlight<bool>,
    pub(super) build_permits: Semaphore,
}

/// Whether an image can be sent as deltas against a base image.
pub enum BaseStatus {
    /// Deltas can be encoded with this index.
    Ready(Arc<BlockIndex>),
    /// The images are still being compared, or the base image is being indexed.
    Pending,
    /// Deltas are disabled or not worthwhile, the base image cannot be read, or its index was evicted.
    Unused,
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
            comparisons: SingleFlight::new(MAX_CONCURRENT_PAIRS),
            builds: SingleFlight::new(MAX_CONCURRENT_PAIRS),
            build_permits: Semaphore::new(MAX_CONCURRENT_BUILDS),
        }
    }

    pub(super) fn status(&self, pair: &Key, base: &Key) -> BaseStatus {
        match (self.pairs.get(pair), self.indexes.get(base)) {
            (None, _) => BaseStatus::Pending,
            (Some(true), Some(entry)) => BaseStatus::Ready(Arc::clone(entry.value())),
            (Some(true), None) | (Some(false), _) => BaseStatus::Unused,
        }
    }
}
