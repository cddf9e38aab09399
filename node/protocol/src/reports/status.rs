//! The status of a node. The crates `node` and `cli` both compile this file.
//!
//! A command may read an older node, so every new field must be an `Option`.

use std::{collections::BTreeMap, net::SocketAddr, path::PathBuf};

use glimpse_config::Problem;
use serde::{Deserialize, Serialize};

/// The response to `GET /status`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct NodeStatus {
    pub(crate) name: String,
    pub(crate) version: String,
    pub(crate) commit: Option<String>,
    pub(crate) feature_level: Option<u32>,
    pub(crate) pid: u32,
    pub(crate) not_ready: Vec<String>,
    /// `None` while the node waits for the other founders of its cluster.
    #[serde(flatten)]
    pub(crate) details: Option<NodeDetails>,
}

/// The part of the status that only a started node has.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct NodeDetails {
    pub(crate) uptime_seconds: u64,
    pub(crate) api: SocketAddr,
    pub(crate) data_dir: PathBuf,
    pub(crate) cluster_id: String,
    pub(crate) raft_id: u64,
    pub(crate) registry: RegistryState,
    pub(crate) cache: CacheCounts,
    pub(crate) load: LoadCounts,
    pub(crate) images: Option<ImageCounts>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cluster: Option<Membership>,
    pub(crate) warnings: Vec<Problem>,
}

/// The replicated log, and the number of images.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct RegistryState {
    pub(crate) term: u64,
    /// The Raft ID of the leader, or 0 if no leader is known.
    pub(crate) leader: u64,
    pub(crate) committed: u64,
    pub(crate) applied: u64,
    pub(crate) durable: u64,
    /// The index of the oldest entry still in the log.
    pub(crate) first: u64,
    pub(crate) images: u64,
}

/// The disk cache, in chunks.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct CacheCounts {
    pub(crate) slots: u64,
    pub(crate) used_slots: u64,
    pub(crate) hits: u64,
    pub(crate) misses: u64,
    pub(crate) corrupt: u64,
}

/// Current connections and transfers, with their limits.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct LoadCounts {
    pub(crate) connections: i64,
    pub(crate) max_connections: usize,
    pub(crate) uploads: usize,
    pub(crate) max_uploads: usize,
    pub(crate) downloads: usize,
    pub(crate) max_downloads: usize,
}

/// The numbers of images that lack copies.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ImageCounts {
    pub(crate) lost: i64,
    pub(crate) short_of_copies: i64,
    pub(crate) short_of_reachable_copies: i64,
    pub(crate) with_one_copy: i64,
    /// Whether the replicator's count is up to date.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) current: Option<bool>,
    pub(crate) unavailable: Option<i64>,
}

/// The cluster as this node sees it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Membership {
    pub(crate) peers: BTreeMap<String, PeerStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) quorum: Option<QuorumStatus>,
    /// The names of the members that are being drained, which may include this node.
    pub(crate) draining: Vec<String>,
}

/// Another member of the cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct PeerStatus {
    pub(crate) reachable: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) error: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) not_serving: Option<String>,
    /// The number of log entries that the peer lacks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) behind: Option<u64>,
    pub(crate) far_behind: bool,
    pub(crate) version: String,
    pub(crate) feature_level: u32,
}

/// The voters of the cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct QuorumStatus {
    pub(crate) voters: u32,
    pub(crate) reachable: u32,
    /// How many more voters may fail. It is negative without a quorum.
    pub(crate) margin: i64,
}
