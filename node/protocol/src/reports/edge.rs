//! The reports of an edge's admin listener.

use glimpse_base::Problem;
use serde::{Deserialize, Serialize};

use super::status::Outlook;

/// The response to `GET /status`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct EdgeStatus {
    pub name: String,
    pub version: String,
    pub commit: Option<String>,
    pub feature_level: Option<u32>,
    pub pid: u32,
    pub not_ready: Vec<String>,
    pub edge: EdgeDetails,
    pub warnings: Vec<Problem>,
    /// True if IDs have been replaced with `hidden` for lack of the admin token. `GET /status/all` asks for the token.
    pub hides_images: bool,
}

/// The part of the status that only an edge has.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct EdgeDetails {
    pub upstream: Vec<ServerHealth>,
    /// What clients can expect. Release 0.3.0 does not send it.
    pub downloads: Option<Outlook>,
    /// `None` while the upstream is reachable.
    pub offline_seconds: Option<u64>,
    /// `None` while the upstream is reachable.
    pub offline: Option<OfflineStatus>,
    pub link: LinkStatus,
    pub site: SiteStatus,
    /// `None` unless the edge is in a sharing group. Its traffic is counted in `site`.
    pub sharing: Option<SharingStatus>,
    pub served_bytes: u64,
    pub hit_bytes: u64,
    pub saved_bytes: u64,
    /// The number of images with data in the cache, except those that are known to be deleted.
    pub images: usize,
    /// The number of cached authorizations.
    pub rights: usize,
    pub boot_sets: usize,
    /// The number of boot sets that are fully cached.
    pub boot_sets_held: usize,
    pub transfers: Vec<TransferStatus>,
    /// `None` if auditing is disabled.
    pub cache_audit: Option<AuditStatus>,
    /// `None` if `[edge.nova]` is off.
    pub nova: Option<NovaStatus>,
    pub corrupt_chunks: Option<u64>,
}

/// What an offline edge can serve.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct OfflineStatus {
    /// Continues the sentence "The edge can serve". It names no image.
    pub summary: String,
    /// How many images some caller can download in full, and how many only in part.
    pub complete_images: usize,
    pub partial_images: usize,
    /// When the last authorization for one of them ends, in Unix seconds.
    pub until: Option<u64>,
    /// The first of the `image_count` images that are cached or authorized. Empty without the admin token.
    pub images: Vec<OfflineImage>,
    pub image_count: usize,
}

/// One image at an offline edge.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct OfflineImage {
    pub id: String,
    pub name: Option<String>,
    /// Neither count includes chunks of zeros, which are never stored.
    pub cached_chunks: usize,
    pub data_chunks: usize,
    /// Empty if nobody may download the image.
    pub access: Vec<OfflineAccess>,
}

/// Some callers that may download an image from an offline edge.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct OfflineAccess {
    /// Describes them in words.
    pub callers: String,
    /// When the last of them loses access, in Unix seconds.
    pub until: u64,
}

/// An address of the upstream, or another edge of the site.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ServerHealth {
    pub url: String,
    pub up: bool,
    pub cause: Option<String>,
}

/// The link to the upstream.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LinkStatus {
    pub bytes: u64,
    pub parallel: usize,
    pub in_flight: usize,
    pub waiting: usize,
    /// The limit in bytes per second, or 0 if there is none.
    pub rate: u64,
}

/// The other edges of the site, and the traffic with them.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SiteStatus {
    pub peers: Vec<ServerHealth>,
    pub received_bytes: u64,
    pub sent_bytes: u64,
    /// What keeps chunks from passing between the edges of the site or the group, each with its remedy.
    pub problems: Vec<String>,
}

/// This host's membership in a sharing group.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SharingStatus {
    /// The address that the other hosts are given, once it is known.
    pub address: Option<String>,
    pub group: String,
    /// How many other hosts the upstream has heard from lately, if it has answered.
    pub peers: Option<usize>,
    /// Why the upstream has not accepted this host.
    pub problem: Option<String>,
}

/// An image that is being read.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct TransferStatus {
    pub image: String,
    pub held_bytes: u64,
    pub size: u64,
}

/// The progress of the cache's audit.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct AuditStatus {
    pub passes: u64,
    pub last_pass: Option<String>,
    pub next_slot: u32,
    pub slots: u32,
    pub verified_chunks: u64,
    pub too_slow: bool,
}

/// Nova's image cache.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NovaStatus {
    pub mounted: bool,
    pub disk_bytes: u64,
    pub budget_bytes: u64,
    pub problems: Vec<String>,
    pub images: Vec<NovaImage>,
    pub boots: Vec<BootReport>,
}

/// One image in Nova's image cache.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NovaImage {
    pub id: String,
    pub name: String,
    pub state: String,
    pub reason: Option<String>,
    pub disk_bytes: u64,
}

/// One boot from a lazy image.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct BootReport {
    pub image: String,
    /// The time of the first open, in Unix seconds.
    pub started_at: u64,
    /// How long at least one read was waiting for the edge.
    pub waited_seconds: f64,
    /// The size of the chunks that reads waited for.
    pub waited_bytes: u64,
}

/// The response to `GET /boot-sets`. A command that prints JSON reads the sets as plain values.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct BootSets<Set = BootSetStatus> {
    pub boot_sets: Vec<Set>,
}

/// The boot set of one image.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct BootSetStatus {
    pub image: String,
    pub boots: usize,
    pub chunks: Vec<u32>,
    /// How many of the chunks are cached.
    pub held: usize,
    pub pinned: bool,
}

/// One line of the response to a prefetch. The last line has `end` or `error`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PrefetchProgress {
    pub done: u64,
    pub total: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub end: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}
