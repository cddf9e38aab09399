//! The reports of the cache API.

use std::fmt;

use glimpse_base::{Timestamp, timestamp};
use serde::{Deserialize, Serialize};

/// The response body of `GET /v2/cache?detail=true`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CacheContents {
    /// Images that are fully cached on at least one node.
    pub cached_images: Vec<Entry>,
    /// IDs of images queued for fetching.
    pub queued_images: Vec<String>,
    /// Images that are partly cached on some node and fully cached on none.
    pub partial_images: Vec<Entry>,
    /// Queued images whose fetch into the cache failed and was abandoned.
    pub failed_images: Vec<FailedFetch>,
    /// Number of images skipped because scanning them would have taken too long.
    pub images_left_out: usize,
}

/// One fully or partly cached image. When entries from several nodes are merged, hits are summed, and times and cached
/// chunk counts take the maximum.
#[derive(Serialize, Deserialize)]
pub struct Entry {
    pub image_id: String,
    pub hits: u64,
    pub last_accessed: f64,
    pub last_modified: f64,
    pub size: Option<u64>,
    pub checksum: Option<String>,
    /// Glance, which the commands can also call, reports no chunks.
    pub chunks: Option<usize>,
    pub chunks_cached: Option<usize>,
    #[serde(default)]
    pub pinned: bool,
    /// The nodes that hold the image, or part of it if the image is listed as partly cached.
    #[serde(default)]
    pub nodes: Vec<String>,
}

#[derive(Serialize, Deserialize)]
pub struct FailedFetch {
    pub image_id: String,
    pub message: String,
    pub failed_at: f64,
    #[serde(default)]
    pub node: String,
}

/// The response body of `GET /v2/cache/explain/{id}`.
#[derive(Default, Serialize, Deserialize)]
pub struct ExplainResponse {
    pub explained: Vec<Explanation>,
    /// The image's last downloads, or those with the request ID, newest first. Only admins get them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub downloads: Vec<DownloadSummary>,
    /// Present if the image is deleted. Only admins get it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deletion: Option<Deletion>,
}

/// How long a download took, and why.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DownloadSummary {
    pub node: String,
    pub request_id: String,
    /// In seconds since the Unix epoch.
    pub ended_at: f64,
    pub seconds: f64,
    pub bytes: u64,
    /// What took most of the time, or why the download failed, in words.
    pub cause: String,
}

/// Who deleted an image. The registry stores this too, so a new field must be optional.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Deletion {
    pub image_id: String,
    pub name: Option<String>,
    /// In seconds since the Unix epoch.
    pub deleted_at: u64,
    pub user_id: Option<String>,
    pub project_id: Option<String>,
    /// The node that received the request. `None` if only the time of the deletion is known.
    pub node: Option<String>,
}

impl fmt::Display for Deletion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "image {}", self.image_id)?;
        if let Some(name) = &self.name {
            write!(f, " ({name})")?;
        }
        let time = Timestamp(self.deleted_at.saturating_mul(1_000_000));
        write!(f, " was deleted at {}", timestamp::text(time))?;

        let Some(node) = &self.node else {
            return write!(
                f,
                "; the user is not recorded, so search the access logs for the image's ID"
            );
        };
        match &self.user_id {
            Some(user) => write!(f, " by user {user}")?,
            None => write!(f, " by a caller without a user ID")?,
        }
        if let Some(project) = &self.project_id {
            write!(f, " of project {project}")?;
        }
        write!(f, ", on node {node}")
    }
}

/// One node's account of where an image's chunks are, or of where a download's chunks came from.
#[derive(Default, Serialize, Deserialize)]
pub struct Explanation {
    pub node: String,
    pub image_id: String,
    /// When the download ended, in seconds since the Unix epoch. `None` when explaining an image.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ended_at: Option<f64>,
    /// The number of cache hits of the download. `None` when explaining an image.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub held: Option<u32>,
    /// The number of cache misses of the download, including retries. `None` when explaining an image.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub missed: Option<u32>,
    /// Why a download was rejected or interrupted, or why an image's chunks cannot be listed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    pub chunks: Vec<ChunkRun>,
}

/// Consecutive chunks with the same state.
#[derive(Debug, Serialize, Deserialize)]
pub struct ChunkRun {
    pub first: u32,
    pub count: u32,
    pub state: String,
    /// The store or peer that supplied the chunks of a download.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
}
