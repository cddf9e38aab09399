//! `[cache]`: the chunk cache and the manifests.

use std::{path::PathBuf, time::Duration};

use glimpse_base::values;

glimpse_base::section! {
    /// The `[cache]` section of the configuration.
    pub struct CacheConfig {
        /// Must be true.
        pub enabled: bool = true
            => require(|enabled| *enabled, "must be true: this version cannot run without a cache");
        /// Serve /v2/cache (by default to admins) and advertise v2.14, v2.16 and v2.18. Caching works either way.
        pub api: bool = true;
        /// Also serve the older `/v2/cached_images` and `/v2/queued_images`.
        pub legacy_api: bool = false;
        /// Most recently requested images whose hits and times are kept. `GET /v2/cache` lists only these.
        pub max_image_stats: usize = 1024 => min(1);
        /// How often changed access statistics are saved.
        pub stats_save_interval: Duration = Duration::from_secs(60), with "values::duration";
        /// Downloads kept for `glimpse cache explain`, separately for those that waited for a chunk and the rest. Each
        /// takes 500 bytes to 10KiB.
        // The slots are allocated at startup. The maximum takes 80 MiB.
        pub max_download_traces: usize = 4096 => min(1), max(1_000_000);
        /// Maximum images queued for prefetching by `PUT /v2/cache/{id}` (503).
        pub queue: usize = 1024 => min(1);
        /// Attempts before a prefetch is abandoned. `GET /v2/cache` shows why.
        pub prefetch_attempts: u32 = 3 => min(1);
        /// Hard limit of the disk tier, allocated as needed. If lowered, the tier shrinks while serving and keeps
        /// pinned and popular chunks.
        pub size: u64 = 20 << 30, with "values::size" => common, min_size(4 << 20);
        /// Maximum disk space for pinned images (409), capped at three quarters of `size`.
        pub pinned_size: u64 = 10 << 30, with "values::size" => common;
        /// Space that the disk tier leaves free on its file system.
        pub keep_free: u64 = 1 << 30, with "values::size";
        /// Let the kernel send from the disk tier's files instead of copying, except on tmpfs. Slots are never reused
        /// while in flight.
        pub sendfile: bool = true;
        /// Hard limit of the memory tier, which serves data while it is written to disk. Allocated as needed, never
        /// freed, and locked if RLIMIT_MEMLOCK allows; the page cache is extra. 128MiB suits machines up to 2GiB. With
        /// 0, downloads wait for the disk.
        pub memory: u64 = 512 << 20, with "values::size" => common;
        /// Larger images go through the page cache instead of the memory tier, unless the disk is slow, full or
        /// failing.
        pub large_image_size: u64 = 256 << 20, with "values::size";
        /// Leave uploads above `large_image_size` in the disk tier, evicting only chunks read at most once. Costs a
        /// copy and a disk write, and needs `limits.upload_window` of at least 4MiB. Ignored by edges, and for stores
        /// that are served in place or have `cache` "none" or "trust".
        pub warm_uploads: bool = false;
        /// Maximum concurrent chunk reads per store (fewer while it is saturated or failing), and disk tier
        /// verifications. Ranges precede full downloads, then prefetches. Projects and their clients take turns.
        /// Unless set, it grows with the cores, up to 128.
        pub max_fills: usize = super::default_for_cores(16) => min(1);
        /// Timeout for reading a chunk from one location. On a slow link, raise it or lower `max_fills`.
        pub fill_timeout: Duration = Duration::from_secs(120), with "values::duration";
        /// Maximum backoff (half the outage so far) for an http store's unreachable server, missing or denied object,
        /// or corrupt chunk. Meanwhile reads use other copies or fail immediately. "0s" disables it.
        pub max_outage_backoff: Duration = Duration::from_secs(5), with "values::duration_or_zero";
        /// Time for a peer to begin its response to a request for a chunk, tripled where a full link may delay it. If the
        /// chunk takes longer than both this and 8 times the store's usual time, another source is also tried.
        // The minimum is well above the 100 ms between the keep-alive messages of a peer that computes a manifest.
        pub peer_timeout: Duration = Duration::from_secs(1), with "values::duration"
            => require(|timeout| timeout.as_millis() >= 300, "must be at least 300ms");
        /// How often a node that reads from stores asks which chunks its peers have, to fetch them there.
        pub inventory_interval: Duration = Duration::from_secs(10), with "values::duration";
        /// Chunks verified longer ago are verified again when read. "0s" verifies every read.
        pub audit_interval: Duration = Duration::from_secs(600), with "values::duration_or_zero";
        /// Bytes per second for verifying unread chunks in memory within `audit_interval`; 64MiB uses 3% of a core. A
        /// warning and `cache_audit_walk_seconds` show if it is too low. 0 disables it.
        pub audit_rate: u64 = 64 << 20, with "values::size"
            => require(|rate| *rate == 0 || *rate >= 1 << 20,
                "must be 0 (no background verification) or at least 1MiB");
        /// Period for verifying chunks that are only on disk. "0s" verifies them only before serving.
        pub cold_audit_interval: Duration = Duration::from_hours(30 * 24), with "values::duration_or_zero";
        /// How often reads check whether a chunk has left memory and needs verifying. "0s" checks every read.
        pub residency_interval: Duration = Duration::from_millis(100), with "values::duration_or_zero";
        /// Maximum chunks fetched ahead of a client that has had to wait. The limit is twice as high for chunks from
        /// other nodes, and four times for the download of a file that is served in place. 0 disables read-ahead.
        pub read_ahead: usize = 8;
        /// Memory for chunks while all cache slots are being sent or the disk rejects writes. Read-ahead then stops.
        pub overflow_memory: u64 = 64 << 20, with "values::size" => min_size(1 << 20);
        /// How long a download waits for `overflow_memory` before it gets 503 or is aborted.
        pub overflow_timeout: Duration = Duration::from_secs(5), with "values::duration";
        /// Memory, allocated as needed, for reusing chunks compressed for edges. 0 disables it. Edges ignore it.
        pub compressed_memory: u64 = 64 << 20, with "values::size";
        /// Memory for block delta indexes: 3.25MiB per GiB of base image. With 0, no deltas are sent. Edges ignore it.
        pub delta_index_memory: u64 = 64 << 20, with "values::size";
        /// Memory for manifests (lists of chunk digests): 32 bytes per MiB of image.
        pub manifest_memory: u64 = 64 << 20, with "values::size";
        /// Maximum concurrent rebuilds of lost or corrupt manifests.
        pub manifest_rebuilds: usize = 2 => min(1);
        /// Maximum concurrent manifest builds for data added by URL, at its first full read (see `[locations]`).
        pub concurrent_manifest_builds: usize = 8 => min(1);
        /// Maximum running, queued or recently failed manifest builds (503).
        pub manifest_rebuild_queue: usize = 64 => min(1);
        /// Delay before retrying a failed manifest build. Meanwhile its requests get 503.
        pub manifest_retry_delay: Duration = Duration::from_secs(60), with "values::duration";
    }
}

impl CacheConfig {
    /// Returns the effective limit on pinned bytes: `pinned_size`, capped at three quarters of the disk tier to leave
    /// room for other images.
    pub fn max_pinned_bytes(&self) -> u64 {
        self.pinned_size.min(self.size / 4 * 3)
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
            unpooled_size: self.overflow_memory,
            unpooled_wait: self.overflow_timeout,
        }
    }
}
