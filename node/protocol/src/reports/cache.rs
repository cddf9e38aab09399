//! The reports of the cache API. The crates `api` and `cli` both compile this file.
//!
//! A command or a peer may read an older node, so every new field must be an `Option`.

use serde::{Deserialize, Serialize};

/// The response body of `GET /v2/cache?detail=true`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct CacheContents {
    /// Images that are fully cached on at least one node.
    pub(crate) cached_images: Vec<Entry>,
    /// IDs of images queued for fetching.
    pub(crate) queued_images: Vec<String>,
    /// Images that are partly cached on some node and fully cached on none.
    pub(crate) partial_images: Vec<Entry>,
    /// Queued images whose fetch into the cache failed and was abandoned.
    pub(crate) failed_images: Vec<FailedFetch>,
    /// Number of images skipped because scanning them would have taken too long.
    pub(crate) images_left_out: usize,
}

/// One fully or partly cached image. When entries from several nodes are merged, hits are summed, and times and cached
/// chunk counts take the maximum.
#[derive(Serialize, Deserialize)]
pub(crate) struct Entry {
    pub(crate) image_id: String,
    pub(crate) hits: u64,
    pub(crate) last_accessed: f64,
    pub(crate) last_modified: f64,
    pub(crate) size: Option<u64>,
    pub(crate) checksum: Option<String>,
    /// Glance, which the commands can also call, reports no chunks.
    pub(crate) chunks: Option<usize>,
    pub(crate) chunks_cached: Option<usize>,
    #[serde(default)]
    pub(crate) pinned: bool,
    /// The nodes that hold the image, or part of it if the image is listed as partly cached.
    #[serde(default)]
    pub(crate) nodes: Vec<String>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct FailedFetch {
    pub(crate) image_id: String,
    pub(crate) message: String,
    pub(crate) failed_at: f64,
    #[serde(default)]
    pub(crate) node: String,
}

/// The response body of `GET /v2/cache/explain/{id}`.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct ExplainResponse {
    pub(crate) explained: Vec<Explanation>,
}

/// One node's account of where an image's chunks are, or of where a download's chunks came from.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Explanation {
    pub(crate) node: String,
    pub(crate) image_id: String,
    /// When the download ended, in seconds since the Unix epoch. `None` when explaining an image.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) ended_at: Option<f64>,
    /// The number of cache hits of the download. `None` when explaining an image.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) held: Option<u32>,
    /// The number of cache misses of the download, including retries. `None` when explaining an image.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) missed: Option<u32>,
    /// Why a download was rejected or interrupted, or why an image's chunks cannot be listed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) error: Option<String>,
    pub(crate) chunks: Vec<ChunkRun>,
}

/// Consecutive chunks with the same state.
#[derive(Serialize, Deserialize)]
pub(crate) struct ChunkRun {
    pub(crate) first: u32,
    pub(crate) count: u32,
    pub(crate) state: String,
    /// The store or peer that supplied the chunks of a download.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) from: Option<String>,
}
