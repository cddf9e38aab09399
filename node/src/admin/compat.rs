//! The released types of a node's status, kept for outside programs. They cannot gain fields, so Glimpse itself uses
//! those in `node/reports/status.rs`.

use std::{net::SocketAddr, path::PathBuf};

use glimpse_config::Problem;
use serde::Serialize;

/// The status of a node.
#[derive(Debug, Clone, Serialize)]
pub struct Status {
    /// The configured `node.name`.
    pub name: String,
    /// The Glimpse version.
    pub version: &'static str,
    /// The process ID.
    pub pid: u32,
    /// Seconds since the node started.
    pub uptime_seconds: u64,
    /// The address of the API listener.
    pub api: SocketAddr,
    /// The node's data directory.
    pub data_dir: PathBuf,
    /// The cluster ID recorded in the data directory.
    pub cluster_id: String,
    /// The Raft ID recorded in the data directory.
    pub raft_id: u64,
    /// The reasons why the node is not ready. Empty if it is ready.
    pub not_ready: Vec<String>,
    /// The state of the replicated log.
    pub registry: RegistryStatus,
    /// Disk cache statistics.
    pub cache: CacheStatus,
    /// Current connections and transfers.
    pub load: Load,
    /// The feature level, the health of the cluster and the numbers of images that lack copies.
    #[serde(flatten)]
    pub cluster: ClusterReport,
    /// Warnings, such as settings that are insecure or have no effect.
    pub warnings: Vec<Problem>,
}

/// The state of the registry's replicated log.
#[derive(Debug, Clone, Serialize)]
pub struct RegistryStatus {
    /// The current Raft term.
    pub term: u64,
    /// The Raft ID of the leader, or 0 if no leader is known.
    pub leader: u64,
    /// The index of the last committed log entry.
    pub committed: u64,
    /// The index of the last log entry that was applied to the registry's tables.
    pub applied: u64,
    /// The index of the last log entry whose effects are durable in the registry's tables.
    pub durable: u64,
    /// The index of the oldest entry still in the log.
    pub first: u64,
    /// The number of images.
    pub images: u64,
}

/// Disk cache statistics.
#[derive(Debug, Clone, Serialize)]
pub struct CacheStatus {
    /// The total number of slots in the disk cache. Each slot holds one chunk.
    pub slots: u64,
    /// Slots in use.
    pub used_slots: u64,
    /// Chunks that were found in the cache.
    pub hits: u64,
    /// Chunks that had to be fetched into the cache.
    pub misses: u64,
    /// Cache slots and source chunks that were found to be corrupt.
    pub corrupt: u64,
}

/// Current connections and transfers, with their limits.
#[derive(Debug, Clone, Serialize)]
pub struct Load {
    /// Open connections.
    pub connections: i64,
    /// The configured `limits.connections`.
    pub max_connections: usize,
    /// Uploads in progress.
    pub uploads: usize,
    /// The configured `limits.concurrent_uploads`.
    pub max_uploads: usize,
    /// Downloads in progress.
    pub downloads: usize,
    /// The configured `limits.concurrent_downloads`.
    pub max_downloads: usize,
}

/// The part of [`Status`] that was never offered to other programs.
#[derive(Debug, Clone, Serialize)]
pub struct ClusterReport {
    feature_level: u32,
}
