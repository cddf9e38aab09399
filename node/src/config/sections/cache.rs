//! `[cache]`: the pool of chunks and the manifests.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::config::values;

/// `[cache]`
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct CacheConfig {
    /// Always true in this version.
    pub enabled: bool,
    /// Offer `/v2/cache` (image-api 1.8) and list the versions that have it (1.3).
    pub api: bool,
    /// Offer the older `/v2/cached_images` and `/v2/queued_images` besides.
    pub legacy_api: bool,
    /// Images of which hits and times are kept at most.
    pub accounts: usize,
    /// How often they are written to disk, if anything changed.
    #[serde(with = "values::duration")]
    pub accounts_interval: Duration,
    /// Downloads that can be explained at most, of those that had to wait for a chunk and of the others.
    pub explained_downloads: usize,
    /// Images that wait to be fetched into the cache at most.
    pub queue: usize,
    /// How often such a fetch is tried before it is given up.
    pub prefetch_attempts: u32,
    /// Bytes of the disk tier.
    #[serde(with = "values::size")]
    pub size: u64,
    /// Bytes of it that pinned images take at most.
    #[serde(with = "values::size")]
    pub pinned_size: u64,
    /// Bytes of its file system that the disk tier leaves free.
    #[serde(with = "values::size")]
    pub keep_free: u64,
    /// Send bytes of the disk tier from its files, where their file system is fit for it.
    pub sendfile: bool,
    /// Bytes of the memory tier; 0: none.
    #[serde(with = "values::size")]
    pub memory: u64,
    /// Chunks that are read from one store, or verified in the pool, at once at most.
    pub max_fills: usize,
    /// How long one may take at one of its image's locations.
    #[serde(with = "values::duration")]
    pub fill_timeout: Duration,
    /// How long what the server of an `http` store failed to give is not asked for again at most.
    #[serde(with = "values::duration_or_zero")]
    pub outage_pause: Duration,
    /// How long another node may say nothing that reads a chunk for this one; then the next is asked.
    #[serde(with = "values::duration")]
    pub peer_timeout: Duration,
    /// How old what this node knows about the chunks of the others may be.
    #[serde(with = "values::duration")]
    pub holdings_interval: Duration,
    /// A chunk whose last check is older is verified when it is read; 0: at every read.
    #[serde(with = "values::duration_or_zero")]
    pub audit_interval: Duration,
    /// Bytes a second that are verified at most so that those in memory are within that interval though nobody reads
    /// them; 0: none are.
    #[serde(with = "values::size")]
    pub audit_rate: u64,
    /// Those that lie on the disk only are verified within so long, as a part of that; 0: only before they are served.
    #[serde(with = "values::duration_or_zero")]
    pub cold_audit_interval: Duration,
    /// How long pages that were seen in memory are taken to be there still; 0: not at all.
    #[serde(with = "values::duration_or_zero")]
    pub residency_interval: Duration,
    /// Chunks of a download that are fetched at most beyond the one that is needed next.
    pub read_ahead: usize,
    /// Bytes of chunks that are served from memory because no slot can be had.
    #[serde(with = "values::size")]
    pub unpooled_memory: u64,
    /// How long a download waits for room in it.
    #[serde(with = "values::duration")]
    pub unpooled_wait: Duration,
    /// Bytes of decoded manifests in memory.
    #[serde(with = "values::size")]
    pub manifest_memory: u64,
    /// Lost manifests that are computed from the data at once.
    pub manifest_rebuilds: usize,
    /// First manifests of data that came without that are computed at once.
    pub manifest_learns: usize,
    /// Those that run, wait, or failed lately.
    pub manifest_rebuild_queue: usize,
    /// After one failed it is not tried again for so long.
    #[serde(with = "values::duration")]
    pub manifest_rebuild_pause: Duration,
}

impl CacheConfig {
    /// Bytes that pinned images take at most: the rest is for others.
    pub fn most_pinned(&self) -> u64 {
        self.pinned_size.min(self.size / 4 * 3)
    }
}

impl Default for CacheConfig {
    fn default() -> Self {
        Self {
            enabled: true,
            api: true,
            legacy_api: false,
            accounts: 1024,
            accounts_interval: Duration::from_secs(60),
            explained_downloads: 4096,
            queue: 1024,
            prefetch_attempts: 3,
            size: 20 << 30,
            pinned_size: 10 << 30,
            keep_free: 1 << 30,
            sendfile: true,
            memory: 512 << 20,
            max_fills: 16,
            fill_timeout: Duration::from_secs(120),
            outage_pause: Duration::from_secs(5),
            peer_timeout: Duration::from_secs(1),
            holdings_interval: Duration::from_secs(10),
            audit_interval: Duration::from_secs(600),
            audit_rate: 64 << 20,
            cold_audit_interval: Duration::from_hours(30 * 24),
            residency_interval: Duration::from_millis(100),
            read_ahead: 8,
            unpooled_memory: 64 << 20,
            unpooled_wait: Duration::from_secs(5),
            manifest_memory: 64 << 20,
            manifest_rebuilds: 2,
            manifest_learns: 8,
            manifest_rebuild_queue: 64,
            manifest_rebuild_pause: Duration::from_secs(60),
        }
    }
}
