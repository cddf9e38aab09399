//! The settings that a node, a migration, an import and an export need to use a database.

use std::{sync::Arc, time::Duration};

use crate::{cipher::Cipher, target::Target};

/// A progress callback. It receives a description of what is being counted and the count so far.
pub type Progress = Arc<dyn Fn(&str, u64) + Send + Sync>;

/// Database settings. Queue lengths, batch sizes and request timeouts come from [`glimpse_registry::Config`].
#[derive(Clone)]
pub struct Config {
    /// The database to connect to.
    pub target: Target,
    /// A read replica that the node asks, instead of the primary, whether its local copy is current before it serves a
    /// read. Reads can then be stale by the replication lag.
    pub replica: Option<Target>,
    /// The cipher for Glance's `metadata_encryption_key`, if that is set.
    pub cipher: Option<Cipher>,
    /// Whether a Galera server must apply the other servers' commits before it answers a query.
    pub causal_reads: bool,
    /// Timeout of a single statement.
    pub timeout: Duration,
    /// How many times a transaction is retried after a deadlock, a failed certification or a lost connection.
    pub retries: u32,
    /// The maximum backoff between two attempts.
    pub retry_interval: Duration,
    /// How often a node polls the database for changes while no client read makes it check.
    pub poll_interval: Duration,
    /// Number of records per batch, when they are fetched from the database or rebuilt from Glance's rows.
    pub page: usize,
    /// Number of changes that a node may fall behind before it must rebuild its local copy of the records (the mirror).
    pub history: u64,
    /// The URL at which Glance reaches this node, to forward import requests for data staged here.
    pub self_url: Option<String>,
    /// The callback through which long operations, such as an import or a check, report their progress.
    pub progress: Progress,
}
