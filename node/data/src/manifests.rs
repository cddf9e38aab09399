//! An in-memory cache of decoded manifests, so that a range request does not have to load and verify its image's
//! manifest again. `[cache] manifest_memory` limits its size in bytes.
//!
//! The manifest of a huge image may exceed that limit by itself. It must neither be loaded for each request nor evict all
//! others, so no manifest counts as more than a quarter of the limit.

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

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
};

use foyer_memory::{Cache, CacheBuilder, S3FifoConfig};
use futures_util::future::BoxFuture;
use glimpse_base::ImageId;
use glimpse_cache::{CHUNK_SIZE, Manifest, ManifestName, Manifests};
use glimpse_config::CacheConfig;
use glimpse_model::image::ManifestRef;
use glimpse_registry::Registry;
use parking_lot::Mutex;

pub use self::checks::{is_unverified_glance_image, recorded_length, strongest_hash};
pub use self::loaded::{LoadedManifest, ManifestError};
pub use self::rebuild::{forget_passes, get_or_build, get_or_build_uncached};
use crate::plane::DataPlane;

/// Approximate memory in bytes that an entry of the cache takes in addition to its manifest.
const OVERHEAD: usize = 512;

/// The number of manifests that fit into the cache whatever their size.
const MIN_ENTRIES: usize = 4;

/// A manifest of at least this many bytes, which is one of 8 GiB of data, is shared for as long as anything uses it.
const LARGE_BYTES: usize = 256 << 10;

/// Maximum number of images whose data is remembered as wrong.
const MAX_REJECTED_IMAGES: u64 = 16_384;

/// Caches decoded manifests in memory.
pub struct ManifestCache {
    /// An entry is never invalidated, because its key is the digest of its content.
    decoded: Cache<ManifestName, Arc<LoadedManifest>>,
    /// The large manifests in memory, including those that were evicted while in use. Without this, each download could
    /// have its own copy.
    large: Mutex<HashMap<ManifestName, Weak<LoadedManifest>>>,
    /// The images for which a location has returned wrong data to this process (`wrong_data`).
    rejected: moka::sync::Cache<ImageId, ()>,
}

impl ManifestCache {
    /// Creates an empty cache.
    pub fn new(config: &CacheConfig) -> Self {
        let capacity = usize::try_from(config.manifest_memory).unwrap_or(usize::MAX);
        let max_weight = (capacity / MIN_ENTRIES).max(1);
        // With S3-FIFO a hit takes only a read lock, while LRU would take a write lock. There is one shard, because each
        // would get only a part of the limit.
        let decoded = CacheBuilder::new(capacity.max(MIN_ENTRIES))
            .with_shards(1)
            .with_eviction_config(S3FifoConfig::default())
            .with_weighter(move |_: &ManifestName, loaded: &Arc<LoadedManifest>| {
                max_weight.min(OVERHEAD + loaded.manifest.memory_bytes())
            })
            .build();
        Self {
            decoded,
            large: Mutex::default(),
            rejected: moka::sync::Cache::new(MAX_REJECTED_IMAGES),
        }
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
            self.remember_if_large(entry.value());
            check_manifest_matches_record(entry.value(), reference)
        })
    }

    /// Returns a manifest if it is in memory.
    pub(crate) fn get_from_memory(
        &self,
        reference: &ManifestRef,
    ) -> Option<Result<Arc<LoadedManifest>, ManifestError>> {
        let name = ManifestName(reference.name);
        let entry = self.decoded.get(&name).or_else(|| {
            let in_use = self.large.lock().get(&name)?.upgrade()?;
            Some(self.decoded.insert(name, in_use))
        })?;
        Some(check_manifest_matches_record(entry.value(), reference))
    }

    /// Caches a manifest that was just computed or loaded.
    pub fn insert(&self, name: ManifestName, manifest: Manifest) -> Arc<LoadedManifest> {
        let loaded = LoadedManifest::new(name, manifest);
        self.decoded.insert(name, Arc::clone(&loaded));
        self.remember_if_large(&loaded);
        loaded
    }

    fn remember_if_large(&self, loaded: &Arc<LoadedManifest>) {
        if loaded.manifest.memory_bytes() >= LARGE_BYTES {
            let mut large = self.large.lock();
            large.retain(|_, other| other.strong_count() > 0);
            large.insert(loaded.name, Arc::downgrade(loaded));
        }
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
    use glimpse_cache::{ChunkName, ChunkRef};

    use super::*;
    use crate::testing::Fixture;

    /// Returns a manifest of `chunks` different chunks, and then `zeros` chunks of zeros.
    fn manifest(chunks: u32, zeros: u32) -> Manifest {
        let data = (0..chunks).map(|index| ChunkRef::Data(ChunkName::of([index.to_le_bytes()])));
        let mut manifest = Manifest::default();
        for chunk in data.chain((0..zeros).map(|_| ChunkRef::Zero)) {
            manifest.append(chunk, CHUNK_SIZE).unwrap();
        }
        manifest
    }

    fn cache_of(bytes: u64) -> ManifestCache {
        ManifestCache::new(&CacheConfig {
            manifest_memory: bytes,
            ..CacheConfig::default()
        })
    }

    fn insert(cache: &ManifestCache, manifest: Manifest) -> ManifestRef {
        let reference = loaded::compute_manifest_reference(&manifest);
        cache.insert(ManifestName(reference.name), manifest);
        reference
    }

    #[test]
    fn manifest_cache_respects_memory_limit() {
        let cache = cache_of(4000);
        for number in 0..100 {
            let reference = insert(&cache, manifest(1, number));
            assert!(cache.decoded.usage() <= 4000);
            assert!(cache.get_from_memory(&reference).is_some());
        }
        assert_eq!(cache.decoded.entries(), 6);
    }

    #[test]
    fn zeros_take_no_room_in_the_manifest_cache() {
        let cache = cache_of(64 << 10);
        let sparse = Vec::from_iter((1..=20).map(|chunks| insert(&cache, manifest(chunks, 5000))));
        for reference in &sparse {
            assert!(cache.get_from_memory(reference).is_some());
        }
    }

    #[test]
    fn manifest_above_the_limit_is_cached_beside_others() {
        let cache = cache_of(64 << 10);
        let mut all = vec![insert(&cache, manifest(1, 0))];
        all.push(insert(&cache, manifest(4000, 0)));
        all.extend((1..20).map(|zeros| insert(&cache, manifest(1, zeros))));
        for reference in &all {
            assert!(cache.get_from_memory(reference).is_some());
        }
    }

    #[test]
    fn evicted_large_manifest_is_shared_while_it_is_in_use() {
        let cache = cache_of(64 << 10);
        let reference = insert(&cache, manifest(10_000, 0));
        let name = ManifestName(reference.name);
        let body = || Some(cache.get_from_memory(&reference)?.unwrap().body());

        let first = body().unwrap();
        cache.decoded.remove(&name);
        assert_eq!(body().unwrap().as_ptr(), first.as_ptr());

        drop(first);
        cache.decoded.remove(&name);
        assert_eq!(body(), None);
    }

    #[tokio::test]
    async fn concurrent_manifest_misses_share_one_load() {
        let fixture = Fixture::open();
        let plane: &DataPlane = &fixture.services.plane;
        let cache = ManifestCache::new(&CacheConfig::default());
        let manifest = manifest(1, 0);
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
