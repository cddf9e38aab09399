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
//! [`Mirror`]: glimpse_registry::mirror::Mirror

mod check;
mod cipher;
mod connection;
mod error;
mod glance;
mod home;
mod ledger;
mod migrate;
mod reads;
mod schema;
mod session;
mod target;
mod times;
mod value;
mod walk;
mod writes;

use std::time::Duration;

pub use crate::{
    check::{Finding, check, stats},
    cipher::Cipher,
    error::Error,
    home::{MIRROR, open},
    migrate::{Migrated, identify, migrate, remove},
    target::{Dialect, Target},
};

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
}
