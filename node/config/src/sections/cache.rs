//! `[cache]`: the chunk cache and the manifests.

use std::{path::PathBuf, time::Duration};

use glimpse_host::{cache_audit::AuditSettings, values};
use serde::{Deserialize, Serialize};

/// The `[cache]` section of the configuration: the node's cache of image data.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct CacheConfig {
    /// Whether the cache is on. Must be true, because this version cannot run without a cache.
    pub enabled: bool,
    /// Enable `/v2/cache`, and advertise the API versions that include it.
    pub api: bool,
    /// Also enable the legacy `/v2/cached_images` and `/v2/queued_images`.
    pub legacy_api: bool,
    /// Maximum number of images for which access statistics (hits and times) are kept.
    #[serde(rename = "max_image_stats", alias = "accounts")]
    pub accounts: usize,
    /// How often the access statistics are written to disk, if they have changed.
    #[serde(with = "values::duration")]
    #[serde(rename = "stats_save_interval", alias = "accounts_interval")]
    pub accounts_interval: Duration,
    /// Number of recent downloads kept for `glimpse cache explain`. The limit applies separately to downloads that
    /// waited for a chunk and to those that did not.
    #[serde(rename = "max_download_traces", alias = "explained_downloads")]
    pub explained_downloads: usize,
    /// Maximum number of images queued for prefetching.
    pub queue: usize,
    /// Number of attempts before a prefetch is abandoned.
    pub prefetch_attempts: u32,
    /// Size of the disk tier, in bytes.
    #[serde(with = "values::size")]
    pub size: u64,
    /// Maximum number of bytes of the disk tier that pinned images may use.
    #[serde(with = "values::size")]
    pub pinned_size: u64,
    /// Bytes that the disk tier leaves free on its file system.
    #[serde(with = "values::size")]
    pub keep_free: u64,
    /// Use `sendfile` to serve data from the disk tier, if its file system is suitable.
    pub sendfile: bool,
    /// Size of the memory tier, in bytes. 0 disables it.
    #[serde(with = "values::size")]
    pub memory: u64,
    /// The chunks of an image of more than this many bytes go straight to the disk tier, through the page cache.
    #[serde(with = "values::size")]
    pub large_image_size: u64,
    /// Whether the upload of an image above `large_image_size` leaves its chunks in the disk tier.
    pub warm_uploads: bool,
    /// Maximum number of concurrent chunk reads per store, and of concurrent chunk verifications in the disk tier.
    pub max_fills: usize,
    /// Timeout for reading one chunk from one of the image's locations.
    #[serde(with = "values::duration")]
    pub fill_timeout: Duration,
    /// Maximum backoff before a failed read from an `http` store is retried.
    #[serde(with = "values::duration_or_zero")]
    #[serde(rename = "max_outage_backoff", alias = "outage_pause")]
    pub outage_pause: Duration,
    /// How long a peer that reads a chunk for this node may stay silent before the next peer is tried.
    #[serde(with = "values::duration")]
    pub peer_timeout: Duration,
    /// Maximum age of this node's inventory of the chunks that its peers have cached.
    #[serde(with = "values::duration")]
    #[serde(rename = "inventory_interval", alias = "holdings_interval")]
    pub holdings_interval: Duration,
    /// A chunk that was last verified longer ago than this is verified again when it is read. 0 verifies on every read.
    #[serde(with = "values::duration_or_zero")]
    pub audit_interval: Duration,
    /// Rate limit, in bytes per second, for the background task that verifies chunks in memory that no client has read
    /// within `audit_interval`. 0 disables the task.
    #[serde(with = "values::size")]
    pub audit_rate: u64,
    /// Background verification checks each chunk that is only on disk once in this period. With 0, such chunks are
    /// verified only before they are served.
    #[serde(with = "values::duration_or_zero")]
    pub cold_audit_interval: Duration,
    /// After finding a chunk of the disk tier in the kernel's page cache, how long the node assumes that it is still
    /// there. 0 checks on every read.
    #[serde(with = "values::duration_or_zero")]
    pub residency_interval: Duration,
    /// Maximum number of chunks that a download fetches beyond the one needed next.
    pub read_ahead: usize,
    /// Bytes of memory for serving chunks when no cache slot is available.
    #[serde(with = "values::size")]
    #[serde(rename = "overflow_memory", alias = "unpooled_memory")]
    pub unpooled_memory: u64,
    /// How long a download waits for space in `overflow_memory`.
    #[serde(with = "values::duration")]
    #[serde(rename = "overflow_timeout", alias = "unpooled_wait")]
    pub unpooled_wait: Duration,
    /// Bytes of memory for chunks that were compressed for edges. 0 compresses them again for each request.
    #[serde(with = "values::size")]
    pub compressed_memory: u64,
    /// Bytes of memory for the block indexes of base images. With 0, the node sends no block deltas.
    #[serde(with = "values::size")]
    pub delta_index_memory: u64,
    /// Bytes of memory for decoded manifests.
    #[serde(with = "values::size")]
    pub manifest_memory: u64,
    /// Maximum number of lost manifests that are rebuilt from image data concurrently.
    pub manifest_rebuilds: usize,
    /// Maximum number of manifests that are built concurrently for images that never had one.
    #[serde(rename = "concurrent_manifest_builds", alias = "manifest_learns")]
    pub manifest_learns: usize,
    /// Maximum number of manifest builds that are running, queued or recently failed.
    pub manifest_rebuild_queue: usize,
    /// How long to wait before retrying a failed manifest build.
    #[serde(with = "values::duration")]
    #[serde(rename = "manifest_retry_delay", alias = "manifest_rebuild_pause")]
    pub manifest_rebuild_pause: Duration,
}

impl CacheConfig {
    /// Returns the effective limit on pinned bytes: `pinned_size`, capped at three quarters of the disk tier to leave
    /// room for other images.
    pub fn most_pinned(&self) -> u64 {
        self.pinned_size.min(self.size / 4 * 3)
    }

    /// Returns the settings of the cache's background audit.
    pub fn audit_settings(&self) -> AuditSettings {
        AuditSettings {
            interval: self.audit_interval,
            cold_interval: self.cold_audit_interval,
            rate: self.audit_rate,
        }
    }

    /// Returns the settings of a chunk cache in `dir`, for a listener without TLS.
    pub fn chunk_cache(&self, dir: PathBuf) -> glimpse_cache::Config {
        glimpse_cache::Config {
            dir,
            memory: self.memory,
            size: self.size,
            keep_free: self.keep_free,
            sendfile: self.sendfile,
            hot_on_disk: true,
            max_fills: self.max_fills,
            audit_interval: self.audit_interval,
            residency_interval: self.residency_interval,
            unpooled_size: self.unpooled_memory,
            unpooled_wait: self.unpooled_wait,
        }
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
            large_image_size: 256 << 20,
            warm_uploads: false,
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
            compressed_memory: 64 << 20,
            delta_index_memory: 64 << 20,
            manifest_memory: 64 << 20,
            manifest_rebuilds: 2,
            manifest_learns: 8,
            manifest_rebuild_queue: 64,
            manifest_rebuild_pause: Duration::from_secs(60),
        }
    }
}
