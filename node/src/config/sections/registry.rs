//! `[registry]`: the replicated log and the tables, or the database.

use std::{path::PathBuf, time::Duration};

use serde::{Deserialize, Serialize};

use crate::config::values;

/// `[registry]`: the replicated log and the tables, or the database. The bounds of the group are documented in
/// `glimpse_replication::Config`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct RegistryConfig {
    /// `replicated`, `sqlite` or `mysql`.
    #[serde(rename = "type")]
    pub kind: String,
    /// Of the database. May hold a password.
    pub url: values::Secret,
    /// File with the password of `url`.
    #[serde(with = "values::optional_path")]
    pub password_file: Option<PathBuf>,
    /// Of a replica that reads ask instead; `password_file` is for it too.
    pub read_url: values::Secret,
    /// File with Glance's `metadata_encryption_key`.
    #[serde(with = "values::optional_path")]
    pub encryption_key_file: Option<PathBuf>,
    /// Whether a node of Galera waits for what the others have committed.
    pub causal_reads: bool,
    /// How often a transaction is begun again.
    pub retries: u32,
    /// The longest pause before that.
    #[serde(with = "values::duration")]
    pub retry_interval: Duration,
    /// How often a node without clients looks for changes.
    #[serde(with = "values::duration")]
    pub poll_interval: Duration,
    /// Records that are read from the database at once.
    pub page: usize,
    /// Changes that a node may miss without having to read all anew.
    pub history: u64,
    /// At which a Glance on the same database reaches this node, to pass on imports of what is staged here; empty: at none.
    pub worker_self_reference_url: String,
    /// Proposals and reads that may wait.
    pub queue: usize,
    /// Commands that share one fsync at most.
    pub max_batch: usize,
    /// Bytes of commands that share one fsync at most.
    #[serde(with = "values::size")]
    pub max_batch_size: usize,
    /// Bytes of one command at most.
    #[serde(with = "values::size")]
    pub max_command_size: usize,
    /// How long a call waits for its answer.
    #[serde(with = "values::duration")]
    pub timeout: Duration,
    /// One Raft tick.
    #[serde(with = "values::duration")]
    pub tick: Duration,
    /// Ticks without a leader before an election.
    pub election_ticks: usize,
    /// Ticks between heartbeats.
    pub heartbeat_ticks: usize,
    /// Bytes of log that cause a checkpoint.
    #[serde(with = "values::size")]
    pub checkpoint_size: u64,
    /// Time that causes a checkpoint.
    #[serde(with = "values::duration")]
    pub checkpoint_interval: Duration,
    /// Entries kept in the log for slow followers at most.
    pub keep_entries: u64,
    /// Bytes of those at most.
    #[serde(with = "values::size")]
    pub keep_size: u64,
    /// Bytes of one log segment.
    #[serde(with = "values::size")]
    pub segment_size: u64,
    /// Bytes of memory for the tables: half for pages, half for what is not written yet.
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
