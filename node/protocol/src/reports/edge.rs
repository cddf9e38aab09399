//! The reports of an edge's admin listener. The crates `edge` and `cli` both compile this file.
//!
//! A command may read an older edge, so every new field must be an `Option`.

use glimpse_config::Problem;
use serde::{Deserialize, Serialize};

/// The response to `GET /status`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct EdgeStatus {
    pub(crate) name: String,
    pub(crate) version: String,
    pub(crate) commit: Option<String>,
    pub(crate) feature_level: Option<u32>,
    pub(crate) pid: u32,
    pub(crate) not_ready: Vec<String>,
    pub(crate) edge: EdgeDetails,
    pub(crate) warnings: Option<Vec<Problem>>,
}

/// The part of the status that only an edge has.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct EdgeDetails {
    pub(crate) upstream: Vec<ServerHealth>,
    /// `None` while the upstream is reachable.
    pub(crate) offline_seconds: Option<u64>,
    pub(crate) link: LinkStatus,
    pub(crate) site: SiteStatus,
    /// `None` unless the edge is in a sharing group. Its traffic is counted in `site`.
    pub(crate) sharing: Option<SharingStatus>,
    pub(crate) served_bytes: u64,
    pub(crate) hit_bytes: u64,
    pub(crate) saved_bytes: u64,
    pub(crate) images: usize,
    /// The number of cached authorizations.
    pub(crate) rights: usize,
    pub(crate) boot_sets: usize,
    /// The number of boot sets that are fully cached.
    pub(crate) boot_sets_held: usize,
    pub(crate) transfers: Vec<TransferStatus>,
    /// `None` if auditing is disabled.
    pub(crate) cache_audit: Option<AuditStatus>,
    /// `None` if `[edge.nova]` is off.
    pub(crate) nova: Option<NovaStatus>,
    pub(crate) corrupt_chunks: Option<u64>,
}

/// An address of the upstream, or another edge of the site.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ServerHealth {
    pub(crate) url: String,
    pub(crate) up: bool,
    pub(crate) cause: Option<String>,
}

/// The link to the upstream.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct LinkStatus {
    pub(crate) bytes: u64,
    pub(crate) parallel: usize,
    pub(crate) in_flight: usize,
    pub(crate) waiting: usize,
    /// The limit in bytes per second, or 0 if there is none.
    pub(crate) rate: u64,
}

/// The other edges of the site, and the traffic with them.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct SiteStatus {
    pub(crate) peers: Vec<ServerHealth>,
    pub(crate) received_bytes: u64,
    pub(crate) sent_bytes: u64,
}

/// This host's membership in a sharing group.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct SharingStatus {
    /// The address that the other hosts are given, once it is known.
    pub(crate) address: Option<String>,
    pub(crate) group: String,
    /// How many other hosts the upstream has heard from lately, if it has answered.
    pub(crate) peers: Option<usize>,
    /// Why the upstream has not accepted this host.
    pub(crate) problem: Option<String>,
}

/// An image that is being read.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct TransferStatus {
    pub(crate) image: String,
    pub(crate) held_bytes: u64,
    pub(crate) size: u64,
}

/// The progress of the cache's audit.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct AuditStatus {
    pub(crate) passes: u64,
    pub(crate) last_pass: Option<String>,
    pub(crate) next_slot: u32,
    pub(crate) slots: u32,
    pub(crate) verified_chunks: u64,
    pub(crate) too_slow: bool,
}

/// Nova's image cache.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct NovaStatus {
    pub(crate) mounted: bool,
    pub(crate) disk_bytes: u64,
    pub(crate) budget_bytes: u64,
    pub(crate) problems: Vec<String>,
    pub(crate) images: Vec<NovaImage>,
    pub(crate) boots: Vec<BootReport>,
}

/// One image in Nova's image cache.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct NovaImage {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) state: String,
    pub(crate) reason: Option<String>,
    pub(crate) disk_bytes: u64,
}

/// One boot from a lazy image.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct BootReport {
    pub(crate) image: String,
    /// The time of the first open, in Unix seconds.
    pub(crate) started_at: u64,
    /// How long at least one read was waiting for the edge.
    pub(crate) waited_seconds: f64,
    /// The size of the chunks that reads waited for.
    pub(crate) waited_bytes: u64,
}

/// The response to `GET /boot-sets`. A command that prints JSON reads the sets as plain values.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct BootSets<Set = BootSetStatus> {
    pub(crate) boot_sets: Vec<Set>,
}

/// The boot set of one image.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct BootSetStatus {
    pub(crate) image: String,
    pub(crate) boots: usize,
    pub(crate) chunks: Vec<u32>,
    /// How many of the chunks are cached.
    pub(crate) held: usize,
    pub(crate) pinned: bool,
}

/// One line of the response to a prefetch. The last line has `end` or `error`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct PrefetchProgress {
    pub(crate) done: u64,
    pub(crate) total: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) end: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) error: Option<String>,
}
