//! The status of a node.

use std::{collections::BTreeMap, net::SocketAddr, path::PathBuf};

use glimpse_base::Problem;
use serde::{Deserialize, Serialize};

/// The response to `GET /status`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NodeStatus {
    pub name: String,
    pub version: String,
    pub commit: Option<String>,
    pub feature_level: Option<u32>,
    pub pid: u32,
    pub not_ready: Vec<String>,
    /// `None` while the node waits for the other founders of its cluster.
    #[serde(flatten)]
    pub details: Option<NodeDetails>,
}

/// The part of the status that only a started node has.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NodeDetails {
    pub uptime_seconds: u64,
    pub api: SocketAddr,
    pub data_dir: PathBuf,
    pub cluster_id: String,
    pub raft_id: u64,
    pub registry: RegistryState,
    pub cache: CacheCounts,
    pub load: LoadCounts,
    pub images: Option<ImageCounts>,
    pub service: Service,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<Membership>,
    pub warnings: Vec<Problem>,
}

/// What clients can expect from the whole cluster, as far as this node can tell.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Service {
    pub reads: Outlook,
    pub changes: Outlook,
    pub uploads: Outlook,
}

impl Service {
    /// Returns the name of each kind of request, and its outlook.
    pub fn by_kind(&self) -> [(&'static str, &Outlook); 3] {
        [
            ("reads", &self.reads),
            ("changes", &self.changes),
            ("uploads", &self.uploads),
        ]
    }
}

/// Whether requests of one kind succeed, and why not.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(tag = "state", content = "cause", rename_all = "snake_case")]
pub enum Outlook {
    Work,
    MayFail(String),
    Fail(String),
}

impl Outlook {
    /// Returns how bad the outlook is, from 0 to 2.
    pub fn level(&self) -> i64 {
        match self {
            Self::Work => 0,
            Self::MayFail(_) => 1,
            Self::Fail(_) => 2,
        }
    }
}

/// The replicated log, and the number of images.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RegistryState {
    pub term: u64,
    /// The Raft ID of the leader, or 0 if no leader is known.
    pub leader: u64,
    pub committed: u64,
    pub applied: u64,
    pub durable: u64,
    /// The index of the oldest entry still in the log.
    pub first: u64,
    pub images: u64,
}

/// The disk cache, in chunks.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CacheCounts {
    pub slots: u64,
    pub used_slots: u64,
    pub hits: u64,
    pub misses: u64,
    pub corrupt: u64,
}

/// Current connections and transfers, with their limits.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LoadCounts {
    pub connections: i64,
    pub max_connections: usize,
    pub uploads: usize,
    pub max_uploads: usize,
    pub downloads: usize,
    pub max_downloads: usize,
}

/// The numbers of images that lack copies.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ImageCounts {
    pub lost: i64,
    pub short_of_copies: i64,
    pub short_of_reachable_copies: i64,
    pub with_one_copy: i64,
    /// Whether the replicator's count is up to date.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub current: Option<bool>,
    pub unavailable: Option<i64>,
}

/// The cluster as this node sees it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Membership {
    pub peers: BTreeMap<String, PeerStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quorum: Option<QuorumStatus>,
    /// The names of the members that are being drained, which may include this node.
    pub draining: Vec<String>,
}

/// Another member of the cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PeerStatus {
    pub reachable: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub not_serving: Option<String>,
    /// The number of log entries that the peer lacks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub behind: Option<u64>,
    pub far_behind: bool,
    pub version: String,
    pub feature_level: u32,
}

/// The voters of the cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct QuorumStatus {
    pub voters: u32,
    pub reachable: u32,
    /// How many more voters may fail. It is negative without a quorum.
    pub margin: i64,
}
