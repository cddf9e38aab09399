//! The SQL metadata backend: keeps a registry in a database with Glance's schema, which Glance may use at the same
//! time.
//!
//! Glance's tables are the source of truth (`glance`). Glimpse adds four tables (`ledger`): the registry's records with
//! their versions, a head row with the last commit, the history of commits, and an inbox in which triggers log changes
//! by other writers. Each node keeps a local [`Mirror`] of the records with all indexes.
//!
//! A write is one transaction that holds the lock on the head row (`session`). It brings the mirror up to date, runs
//! the commands through the state machine, checks that the affected rows match the records, and stores the result.
//! Pending inbox entries are applied to the records ("adopted") first, in a separate transaction. A read checks with
//! one statement whether anything has changed (`reads`), and is then served from the mirror.
//!
//! An up-to-date mirror is a complete registry. An import therefore follows the database as a node does, closes the
//! database and keeps the mirror (`import`). An export stores another registry's records in a database that is closed
//! in the meantime (`export`, `put`). Soft-deleted rows have no records and are transferred separately (`soft_deleted`).
//!
//! [`Mirror`]: glimpse_registry::mirror::Mirror

mod backend;
mod background;
mod check;
mod cipher;
mod compare;
mod connection;
mod error;
mod export;
mod fence;
mod glance;
mod id_range;
mod id_scan;
mod import;
mod ledger;
mod migrate;
mod put;
mod reads;
mod schema;
mod session;
mod soft_deleted;
mod target;
mod times;
mod value;
mod writes;

use std::{sync::Arc, time::Duration};

pub use crate::{
    backend::{MIRROR, open},
    check::{check, stats},
    cipher::Cipher,
    compare::{Finding, compare, differences, read},
    error::Error,
    export::{Export, Readiness},
    import::{Import, reopen},
    migrate::{
        Migrated, closed, identify, migrate, remove, require_glance, require_trigger_privilege,
    },
    soft_deleted::counts,
    target::{Dialect, Target},
};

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
