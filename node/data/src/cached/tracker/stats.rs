//! The access statistics of an image, as they are saved and as downloads update them.

use std::sync::atomic::{AtomicU64, Ordering};

use glimpse_base::Timestamp;
use serde::{Deserialize, Serialize};

/// The access statistics of one image.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessStats {
    /// Number of downloads served without reading from a store.
    pub hits: u64,
    /// When the last download ended, in microseconds since the Unix epoch.
    pub accessed: u64,
    /// When a download or prefetch last added chunks of the image to the cache, in microseconds since the Unix epoch.
    pub modified: u64,
    /// Digest of the image's manifest, if known. It allows the chunks to be found after the image is deleted.
    #[serde(default)]
    pub manifest: Option<[u8; 32]>,
    /// URL of a copy in a store on a local disk, if a prefetch has verified that copy in full.
    #[serde(default)]
    pub near: Option<String>,
}

/// [`AccessStats`] in a form that downloads can update under a shared lock.
pub(super) struct LiveStats {
    hits: AtomicU64,
    accessed: AtomicU64,
    modified: AtomicU64,
    pub(super) manifest: Option<[u8; 32]>,
    pub(super) near: Option<String>,
}

impl LiveStats {
    /// Records a finished download. `hit` means that none of it was read from a store.
    pub(super) fn record_read(&self, hit: bool, now: Timestamp) {
        self.accessed.store(now.0, Ordering::Relaxed);
        if hit {
            self.hits.fetch_add(1, Ordering::Relaxed);
        } else {
            self.record_change(now);
        }
    }

    /// Records that chunks of the image were added to the cache.
    pub(super) fn record_change(&self, now: Timestamp) {
        self.modified.store(now.0, Ordering::Relaxed);
    }

    pub(super) fn accessed(&self) -> u64 {
        self.accessed.load(Ordering::Relaxed)
    }

    pub(super) fn snapshot(&self) -> AccessStats {
        AccessStats {
            hits: self.hits.load(Ordering::Relaxed),
            accessed: self.accessed(),
            modified: self.modified.load(Ordering::Relaxed),
            manifest: self.manifest,
            near: self.near.clone(),
        }
    }
}

impl From<AccessStats> for LiveStats {
    fn from(stats: AccessStats) -> Self {
        Self {
            hits: stats.hits.into(),
            accessed: stats.accessed.into(),
            modified: stats.modified.into(),
            manifest: stats.manifest,
            near: stats.near,
        }
    }
}
