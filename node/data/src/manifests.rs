//! An in-memory cache of decoded manifests, so that a range request does not have to load and verify its image's
//! manifest again. `[cache] manifest_memory` limits its size in bytes.

pub mod checks;
pub(crate) mod digest_stream;
pub(crate) mod early;
pub mod external;
mod from_peers;
pub mod inspection;
mod loaded;
pub mod paced;
pub(crate) mod pass;
pub mod pass_progress;
pub(crate) mod rebuild;
pub mod shared;
pub mod wrong_data;

use std::sync::Arc;

use foyer_memory::{Cache, CacheBuilder, S3FifoConfig};
use futures_util::future::BoxFuture;
use glimpse_base::ImageId;
use glimpse_cache::{CHUNK_SIZE, ChunkName, Manifest, ManifestName, Manifests};
use glimpse_config::CacheConfig;
use glimpse_model::image::ManifestRef;
use glimpse_registry::Registry;

pub use self::checks::{is_unverified_glance_image, recorded_length, strongest_hash};
pub use self::loaded::{LoadedManifest, ManifestError};
pub use self::rebuild::{forget_passes, get_or_build, get_or_build_uncached};
use crate::plane::DataPlane;

/// Approximate memory in bytes that a decoded manifest takes in addition to its chunk digests.
const OVERHEAD: usize = 512;
/// Number of shards of the manifest cache. They are few because each gets an equal part of the size limit. A manifest
/// that is larger than a shard evicts the shard's other entries and is still kept.
const SHARDS: usize = 4;

/// Maximum number of images whose data is remembered as wrong.
const MAX_REJECTED_IMAGES: u64 = 16_384;

/// Caches decoded manifests in memory.
pub struct ManifestCache {
    /// An entry is never invalidated, because its key is the digest of its content.
    decoded: Cache<ManifestName, Arc<LoadedManifest>>,
    /// The images for which a location has returned wrong data to this process (`wrong_data`).
    rejected: moka::sync::Cache<ImageId, ()>,
}

impl ManifestCache {
    /// Creates an empty cache.
    pub fn new(config: &CacheConfig) -> Self {
        let capacity = usize::try_from(config.manifest_memory).unwrap_or(usize::MAX);
        // With S3-FIFO a hit takes only a read lock on its shard. LRU would take a write lock.
        let decoded = CacheBuilder::new(capacity.max(SHARDS))
            .with_shards(SHARDS)
            .with_eviction_config(S3FifoConfig::default())
            .with_weighter(|_: &ManifestName, loaded: &Arc<LoadedManifest>| {
                OVERHEAD + loaded.manifest.chunk_count() as usize * size_of::<ChunkName>()
            })
            .build();
        let rejected = moka::sync::Cache::new(MAX_REJECTED_IMAGES);
        Self { decoded, rejected }
    }

    /// Returns a manifest from memory, or loads it from disk or from the registry. Concurrent misses share one load.
    pub async fn get(
        &self,
        reference: &ManifestRef,
        plane: &DataPlane,
    ) -> Result<Arc<LoadedManifest>, ManifestError> {
        if let Some(loaded) = self.get_from_memory(reference) {
            return loaded;
        }
        self.load(reference, plane).await
    }

    /// Loads a manifest into memory. The future is boxed so that only this crate compiles it.
    fn load<'a>(
        &'a self,
        reference: &'a ManifestRef,
        plane: &'a DataPlane,
    ) -> BoxFuture<'a, Result<Arc<LoadedManifest>, ManifestError>> {
        Box::pin(async move {
            let name = ManifestName(reference.name);
            let loading = self.decoded.get_or_fetch(&name, || {
                load_manifest(name, Arc::clone(&plane.manifests), plane.registry.clone())
            });
            let entry = loading.await.map_err(|error| {
                let cause = error.downcast_ref::<ManifestError>().cloned();
                cause.unwrap_or_else(|| ManifestError::Task(error.to_string()))
            })?;
            check_manifest_matches_record(entry.value(), reference)
        })
    }

    /// Returns a manifest if it is in memory.
    pub(crate) fn get_from_memory(
        &self,
        reference: &ManifestRef,
    ) -> Option<Result<Arc<LoadedManifest>, ManifestError>> {
        let entry = self.decoded.get(&ManifestName(reference.name))?;
        Some(check_manifest_matches_record(entry.value(), reference))
    }

    /// Caches a manifest that was just computed or loaded.
    pub fn insert(&self, name: ManifestName, manifest: Manifest) -> Arc<LoadedManifest> {
        let loaded = LoadedManifest::new(name, manifest);
        self.decoded.insert(name, Arc::clone(&loaded));
        loaded
    }
}

/// Reads and verifies a stored manifest on the blocking pool.
async fn load_manifest(
    name: ManifestName,
    files: Arc<Manifests>,
    registry: Registry,
) -> Result<Arc<LoadedManifest>, ManifestError> {
    let read = move || read_own_or_shared(name, &files, &registry);
    let manifest = glimpse_base::concurrency::spawn_blocking(read)
        .await
        .map_err(|error| ManifestError::Task(error.to_string()))??
        .ok_or(ManifestError::Missing)?;
    Ok(LoadedManifest::new(name, manifest))
}

/// Reads a manifest from this node's disk, or else copies it there from the registry. Blocks.
fn read_own_or_shared(
    name: ManifestName,
    files: &Manifests,
    registry: &Registry,
) -> Result<Option<Manifest>, glimpse_cache::Error> {
    let own = files.get(name);
    if matches!(own, Ok(Some(_))) {
        return own;
    }
    let Some(manifest) = shared::read(&registry.read_local(), name) else {
        return own;
    };
    if let Err(error) = files.put(&manifest) {
        tracing::warn!(%error, "cannot save a manifest from the registry");
    }
    Ok(Some(manifest))
}

/// Returns the manifest if its length and chunk size agree with the image record. A correct digest is not enough.
fn check_manifest_matches_record(
    loaded: &Arc<LoadedManifest>,
    reference: &ManifestRef,
) -> Result<Arc<LoadedManifest>, ManifestError> {
    if loaded.manifest.length() == reference.length && reference.chunk_size == CHUNK_SIZE {
        Ok(Arc::clone(loaded))
    } else {
        Err(ManifestError::Mismatch)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use glimpse_cache::ManifestBuilder;

    use super::*;
    use crate::testing::Fixture;

    fn manifest(chunks: u32) -> Manifest {
        let mut builder = ManifestBuilder::new();
        builder.update(&vec![1; (chunks * CHUNK_SIZE) as usize]);
        builder.finish()
    }

    #[test]
    fn manifest_cache_respects_memory_limit() {
        let config = CacheConfig {
            manifest_memory: 4000,
            ..CacheConfig::default()
        };
        let cache = ManifestCache::new(&config);
        for number in 0..100 {
            let name = ManifestName([number; 32]);
            cache.insert(name, manifest(1));
            assert!(cache.decoded.usage() <= 4000);
            assert!(cache.decoded.get(&name).is_some());
        }
        let held = cache.decoded.entries();
        assert!((3..=7).contains(&held), "{held}");
        // A manifest larger than the limit is kept, and evicts all others in its shard.
        let name = ManifestName([200; 32]);
        cache.insert(name, manifest(120));
        let weight = OVERHEAD + 120 * 32;
        assert_eq!(cache.decoded.get(&name).unwrap().weight(), weight);
        assert_eq!(cache.decoded.usage(), weight + (held - 1) * (OVERHEAD + 32));
    }

    #[tokio::test]
    async fn concurrent_manifest_misses_share_one_load() {
        let fixture = Fixture::open();
        let plane: &DataPlane = &fixture.services.plane;
        let cache = ManifestCache::new(&CacheConfig::default());
        let manifest = manifest(1);
        let reference = ManifestRef {
            name: manifest.encode().0.0,
            length: manifest.length(),
            chunk_size: CHUNK_SIZE,
        };
        let missing = cache.get(&reference, plane).await;
        assert!(matches!(missing, Err(ManifestError::Missing)));

        plane.manifests.put(&manifest).unwrap();
        let loads = join_all((0..8).map(|_| cache.get(&reference, plane))).await;
        let loads: Vec<_> = loads.into_iter().map(Result::unwrap).collect();
        assert!(loads.iter().all(|loaded| Arc::ptr_eq(loaded, &loads[0])));

        let shorter = ManifestRef {
            length: 1,
            ..reference
        };
        let mismatch = cache.get(&shorter, plane).await;
        assert!(matches!(mismatch, Err(ManifestError::Mismatch)));
    }
}
