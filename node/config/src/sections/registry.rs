//! `[registry]`: the metadata backend, which is either the replicated log with its tables or a database.

use std::{path::PathBuf, time::Duration};

use glimpse_host::values;
use serde::{Deserialize, Serialize};

/// `[registry]`: settings of the metadata backend. The limits of the Raft group are documented in
/// `glimpse_replication::Config`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct RegistryConfig {
    /// The backend: `replicated`, `sqlite` or `mysql`.
    #[serde(rename = "type")]
    pub kind: String,
    /// The database URL, which may contain a password.
    pub url: values::Secret,
    /// File with the password of `url`.
    #[serde(with = "values::optional_path")]
    pub password_file: Option<PathBuf>,
    /// The URL of a replica that serves reads instead of `url`. `password_file` applies to it too.
    pub read_url: values::Secret,
    /// File with Glance's `metadata_encryption_key`.
    #[serde(with = "values::optional_path")]
    pub encryption_key_file: Option<PathBuf>,
    /// Whether reads on a Galera server wait for what the other servers have committed.
    pub causal_reads: bool,
    /// Maximum number of retries for a transaction.
    pub retries: u32,
    /// Maximum delay before a transaction is retried.
    #[serde(with = "values::duration")]
    pub retry_interval: Duration,
    /// How often an idle node polls the database for changes.
    #[serde(with = "values::duration")]
    pub poll_interval: Duration,
    /// Number of records that are read from the database per query.
    pub page: usize,
    /// Number of changes that a node can miss before it must reload everything from the database.
    pub history: u64,
    /// The URL of this node for a Glance server that shares the database. Glance forwards an import there if the
    /// image's data is staged on this node. Empty disables the forwarding.
    pub worker_self_reference_url: String,
    /// Maximum number of registry writes and reads that wait for the Raft log.
    pub queue: usize,
    /// Maximum number of registry commands that are written to the Raft log with one fsync.
    pub max_batch: usize,
    /// Maximum total size in bytes of the commands that are written to the Raft log with one fsync.
    #[serde(with = "values::size")]
    pub max_batch_size: usize,
    /// Maximum size of one command, in bytes.
    #[serde(with = "values::size")]
    pub max_command_size: usize,
    /// Timeout for a registry read or write.
    #[serde(with = "values::duration")]
    pub timeout: Duration,
    /// The duration of a Raft tick.
    #[serde(with = "values::duration")]
    pub tick: Duration,
    /// Ticks without a leader before an election.
    pub election_ticks: usize,
    /// Ticks between heartbeats.
    pub heartbeat_ticks: usize,
    /// Bytes of new Raft log entries that trigger a checkpoint, which makes the tables durable on disk.
    #[serde(with = "values::size")]
    pub checkpoint_size: u64,
    /// Time since the last checkpoint that triggers the next one.
    #[serde(with = "values::duration")]
    pub checkpoint_interval: Duration,
    /// Maximum number of log entries retained for slow followers.
    pub keep_entries: u64,
    /// Maximum size of the log entries retained for slow followers, in bytes.
    #[serde(with = "values::size")]
    pub keep_size: u64,
    /// Size of a log segment, in bytes.
    #[serde(with = "values::size")]
    pub segment_size: u64,
    /// Bytes of memory for the tables: half for cached pages and half for unwritten changes.
    #[serde(with = "values::size")]
    pub table_cache: usize,
}

impl Default for RegistryConfig {
    fn default() -> Self {
        Self {
            kind: "replicated".to_owned(),
            url: values::Secret::default(),
            password_file: None,
            read_url: values::Secret::default(),
            encryption_key_file: None,
            causal_reads: true,
            retries: 50,
            retry_interval: Duration::from_millis(500),
            poll_interval: Duration::from_secs(1),
            page: 500,
            history: 100_000,
            worker_self_reference_url: String::new(),
            queue: 4096,
            max_batch: 256,
            max_batch_size: 4 << 20,
            max_command_size: 2 << 20,
            timeout: Duration::from_secs(10),
            tick: Duration::from_millis(100),
            election_ticks: 10,
            heartbeat_ticks: 2,
            checkpoint_size: 32 << 20,
            checkpoint_interval: Duration::from_secs(60),
            keep_entries: 10_000,
            keep_size: 16 << 20,
            segment_size: 16 << 20,
            table_cache: 160 << 20,
        }
    }
}
