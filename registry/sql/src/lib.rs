//! The home of a registry in an SQL database of Glance's schema (image-api 9), which Glance may go on using.
//!
//! Glance's tables are the truth (`glance`). Beside them are four of ours (`ledger`): the registry's records with their
//! versions, a head that says how far they are, its history, and the inbox in which triggers note what anybody else has
//! touched. Each node keeps a [`Mirror`] of the records, with all indexes.
//!
//! A write is one transaction under the lock of the head (`session`): catch up, have the machine
//! decide, compare the rows that this concerns, store. What is in the inbox is adopted before, in one of its own.
//! A read asks in one statement whether there is anything new (`reads`),
//! and is answered by the mirror.
//!
//! A mirror that has all is a whole registry, so the way out (`import`) is to follow as a node does, close the database, and keep
//! the mirror. The way in (`export`) stores the records of another registry in a database that is closed meanwhile (`put`).
//! Deleted rows, which no record stands for, travel beside them (`remains`).
//!
//! [`Mirror`]: glimpse_registry::mirror::Mirror

mod aside;
mod check;
mod cipher;
mod compare;
mod connection;
mod error;
mod export;
mod fence;
mod glance;
mod home;
mod import;
mod ledger;
mod migrate;
mod put;
mod reads;
mod remains;
mod schema;
mod session;
mod share;
mod target;
mod times;
mod value;
mod walk;
mod writes;

use std::{sync::Arc, time::Duration};

pub use crate::{
    check::{check, stats},
    cipher::Cipher,
    compare::{Finding, compare, differences, read},
    error::Error,
    export::{Export, Readiness},
    home::{MIRROR, open},
    import::{Import, reopen},
    migrate::{
        Migrated, closed, identify, migrate, remove, require_glance, require_trigger_privilege,
    },
    remains::counts,
    target::{Dialect, Target},
};

/// Is told what is being done, and how much of it is.
pub type Progress = Arc<dyn Fn(&str, u64) + Send + Sync>;

/// Settings of the database. Queues, batches and timeouts of calls are those of [`glimpse_registry::Config`].
#[derive(Clone)]
pub struct Config {
    /// Where it is.
    pub target: Target,
    /// A replica that reads ask instead: they are as old as it is behind.
    pub replica: Option<Target>,
    /// Of Glance's `metadata_encryption_key`.
    pub cipher: Option<Cipher>,
    /// Whether a node of Galera waits for what the others have committed before it answers.
    pub causal_reads: bool,
    /// How long a statement may take.
    pub timeout: Duration,
    /// How often a transaction is begun again after a deadlock, a failed certification or a lost connection.
    pub retries: u32,
    /// The longest pause between two tries.
    pub retry_interval: Duration,
    /// How often a node looks for changes while no client has it do so.
    pub poll_interval: Duration,
    /// Records that are read or adopted at once.
    pub page: usize,
    /// Changes that a node may be behind without having to make its mirror anew.
    pub history: u64,
    /// At which Glance reaches this node, to pass on imports of what is staged here.
    pub self_url: Option<String>,
    /// Told of long work, often.
    pub progress: Progress,
}
