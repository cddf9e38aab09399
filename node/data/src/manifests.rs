//! An in-memory LRU cache of decoded manifests, so that a range request does not have to load and verify its image's
//! manifest again. `[cache] manifest_memory` limits its size in bytes.

pub mod backfill;
pub mod external;
pub(crate) mod pass;
pub mod pass_progress;
pub(crate) mod rebuild;
mod rebuild_table;

use std::{collections::HashMap, sync::Arc};

use glimpse_cache::{CHUNK_SIZE, ChunkName, Manifest, ManifestName, Manifests};
use glimpse_config::CacheConfig;
use glimpse_protocol::etag::etag;
use glimpse_registry::image::ManifestRef;
use http::HeaderValue;
use parking_lot::Mutex;

use crate::manifests::rebuild_table::Rebuilds;

/// Approximate size in bytes of a manifest, excluding its chunk digests.
const OVERHEAD: u64 = 512;

/// A decoded manifest, ready for serving requests.
#[derive(Debug)]
pub struct LoadedManifest {
    /// The digest of the manifest.
    pub name: ManifestName,
    /// The digests of the image's chunks.
    pub manifest: Manifest,
    /// The strong ETag of the image's data, which is the manifest's digest.
    pub etag: HeaderValue,
}

/// Why a manifest is unavailable.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ManifestError {
    /// No manifest with this digest is stored on this node.
    #[error("the manifest of the image is not held here")]
    Missing,
    /// The manifest does not match the image record.
    #[error("the manifest does not describe the image")]
    Mismatch,
    /// The stored manifest does not match its digest or cannot be decoded.
    #[error("the manifest of the image is damaged")]
    Damaged,
    /// The manifest cannot be rebuilt, because no store returns data that matches the record.
    #[error("the manifest of the image is lost, and no store has the data that it is made from")]
    Lost,
    /// The store is unreachable, so the state of the data is unknown.
    #[error("the data of the image cannot be reached now")]
    Away,
    /// Every location returned data, but none of it matches the record.
    #[error("the data at the image's locations is not the image's")]
    Differs,
    /// Too many manifests are being rebuilt.
    #[error("the manifest of the image is lost, and others are made anew first")]
    Busy,
    /// Reading the stored manifest failed.
    #[error(transparent)]
    Cache(glimpse_cache::Error),
    /// The task that was loading or computing the manifest failed.
    #[error("reading the manifest failed: {0}")]
    Task(String),
}

impl From<glimpse_cache::Error> for ManifestError {
    fn from(error: glimpse_cache::Error) -> Self {
        if error == glimpse_cache::Error::BadManifest {
            return Self::Damaged;
        }
        Self::Cache(error)
    }
}

/// Caches decoded manifests in memory and tracks the rebuilds of missing ones.
pub struct ManifestCache {
    inner: Mutex<Inner>,
    pub(crate) rebuilds: Rebuilds,
}

struct Inner {
    entries: HashMap<[u8; 32], Entry>,
    /// Approximate size limit in bytes. A single manifest that exceeds it is still kept.
    max_bytes: u64,
    bytes: u64,
    clock: u64,
}

struct Entry {
    manifest: Arc<LoadedManifest>,
    last_used: u64,
}

impl ManifestCache {
    /// Creates an empty cache.
    pub fn new(config: &CacheConfig) -> Self {
        let inner = Inner {
            entries: HashMap::new(),
            max_bytes: config.manifest_memory,
            bytes: 0,
            clock: 0,
        };
        Self {
            inner: Mutex::new(inner),
            rebuilds: Rebuilds::new(config),
        }
    }

    /// Returns a manifest from memory, or loads it from disk on the blocking pool.
    pub async fn get(
        &self,
        reference: &ManifestRef,
        bodies: &Arc<Manifests>,
    ) -> Result<Arc<LoadedManifest>, ManifestError> {
        if let Some(known) = self.in_memory(reference) {
            return known;
        }
        let name = ManifestName(reference.name);
        let bodies = Arc::clone(bodies);
        let manifest = tokio::task::spawn_blocking(move || bodies.get(name))
            .await
            .map_err(|error| ManifestError::Task(error.to_string()))??
            .ok_or(ManifestError::Missing)?;
        check(self.insert(name, manifest), reference)
    }

    /// Returns a manifest if it is in memory.
    pub(crate) fn in_memory(
        &self,
        reference: &ManifestRef,
    ) -> Option<Result<Arc<LoadedManifest>, ManifestError>> {
        let known = self.inner.lock().get(&reference.name)?;
        Some(check(known, reference))
    }

    /// Caches a manifest that was just computed or loaded.
    pub fn insert(&self, name: ManifestName, manifest: Manifest) -> Arc<LoadedManifest> {
        let known = Arc::new(LoadedManifest {
            name,
            etag: etag(name),
            manifest,
        });
        self.inner.lock().insert(name.0, Arc::clone(&known));
        known
    }
}

/// Checks a manifest against the image record. Matching its own digest is not enough for it to be served.
fn check(
    known: Arc<LoadedManifest>,
    reference: &ManifestRef,
) -> Result<Arc<LoadedManifest>, ManifestError> {
    if known.manifest.length() == reference.length && reference.chunk_size == CHUNK_SIZE {
        Ok(known)
    } else {
        Err(ManifestError::Mismatch)
    }
}

impl Inner {
    fn get(&mut self, name: &[u8; 32]) -> Option<Arc<LoadedManifest>> {
        let entry = self.entries.get_mut(name)?;
        self.clock += 1;
        entry.last_used = self.clock;
        Some(Arc::clone(&entry.manifest))
    }

    fn insert(&mut self, name: [u8; 32], known: Arc<LoadedManifest>) {
        let bytes = |known: &LoadedManifest| {
            OVERHEAD + u64::from(known.manifest.chunk_count()) * size_of::<ChunkName>() as u64
        };
        self.clock += 1;
        let entry = Entry {
            last_used: self.clock,
            manifest: known,
        };
        self.bytes += bytes(&entry.manifest);
        if let Some(old) = self.entries.insert(name, entry) {
            self.bytes -= bytes(&old.manifest);
        }
        if self.bytes <= self.max_bytes {
            return;
        }
        // Evict the least recently used entries down to half the limit. Sorting is cheap enough, since this is rare
        // and the map is bounded.
        let mut by_use: Vec<_> = self
            .entries
            .iter()
            .map(|(name, e)| (e.last_used, *name))
            .collect();
        by_use.sort_unstable();
        let newest = by_use.len().saturating_sub(1);
        for (_, name) in by_use.iter().take(newest) {
            if self.bytes <= self.max_bytes / 2 {
                break;
            }
            if let Some(old) = self.entries.remove(name) {
                self.bytes -= bytes(&old.manifest);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use glimpse_cache::ManifestBuilder;

    use super::*;

    #[test]
    fn the_memory_for_manifests_is_bounded_and_the_latest_is_always_held() {
        let config = CacheConfig {
            manifest_memory: 4000,
            ..CacheConfig::default()
        };
        let cache = ManifestCache::new(&config);
        let manifest = |chunks: u32| {
            let mut builder = ManifestBuilder::new();
            builder.update(&vec![1; (chunks * CHUNK_SIZE) as usize]);
            builder.finish()
        };
        for number in 0..100 {
            cache.insert(ManifestName([number; 32]), manifest(1));
            let mut inner = cache.inner.lock();
            assert!(inner.bytes <= 4000);
            assert!(inner.get(&[number; 32]).is_some());
        }
        let held = cache.inner.lock().entries.len();
        assert!((3..=7).contains(&held), "{held}");
        // A manifest larger than the limit evicts all others.
        cache.insert(ManifestName([200; 32]), manifest(120));
        let inner = cache.inner.lock();
        let counted = OVERHEAD + 120 * 32;
        assert_eq!((inner.entries.len(), inner.bytes), (1, counted));
    }
}
