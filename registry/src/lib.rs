//! The registry holds Glimpse's image metadata. It is a pure state machine over a replicated log, and keeps its state,
//! including every index that listings need, in redb tables.
//!
//! To write, a [`Registry`] method builds a [`command::Command`], and the replication layer orders it and makes it
//! durable. Then [`machine`] decides its effect, [`store`] records the changes on top of the tables, and the caller
//! receives an [`outcome::Outcome`]. To read, [`Registry::read`] returns a [`View`] that includes every write
//! acknowledged before the call.
//!
//! The replicated log is one metadata backend ([`metadata_backend::Backend`]). With the other, a database stores the
//! [`record`]s, and the tables are a local [`mirror`] of it. The [`moving`] module supports migration between backends.
//!
//! A simulation calls [`Registry::start`] with its own clock, log disk and transport ([`glimpse_replication::Seams`]),
//! and with tables in a file on the same disk ([`store::Store::open_on`]). It can also drive a [`store::Store`]
//! directly.

pub mod audit;
mod backend;
mod base;
mod changed_keys;
mod changes;
mod checkpoint;
pub mod clock;
pub mod cluster;
pub mod collation;
pub mod command;
pub mod copies;
mod dedup;
mod deferred_writes;
mod deleted_markers;
mod disk_budget;
mod encoding;
pub mod events;
mod expr;
mod indexing;
mod layers;
mod list;
pub mod lost_changes;
pub mod machine;
mod member_counts;
pub mod metadata_backend;
mod metadef_tables;
pub mod mirror;
pub mod moving;
pub mod note;
pub mod outcome;
mod plan;
mod postings;
mod read_cache;
pub mod record;
mod recount;
mod registry;
mod repair;
mod replicated;
mod rescue;
pub mod restoring;
mod rewind;
pub mod shares;
pub mod snapshot;
mod state;
pub mod store;
mod tables;
pub mod task;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
pub mod totals;
pub mod upkeep;
pub mod upload_attempts;
mod verified;
mod view;
mod writer;

use glimpse_replication::{Fault, Unavailable};

pub use crate::backend::sync_file_range;

use crate::outcome::Rejection;
pub use crate::{
    registry::{Confirmed, Registry},
    view::View,
};

/// Name of the file that holds the tables, in the directory of a replicated registry.
pub const TABLES: &str = "tables.redb";

/// The error returned by registry calls.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// The state machine rejected the command. The rejection is final and is the same on every node.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// The registry cannot respond at the moment. A write may still be applied later, but at most once.
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
    /// Reading or writing the local tables failed.
    #[error(transparent)]
    Fault(#[from] Fault),
}

/// The result of a registry call.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Settings of the registry.
#[derive(Debug, Clone)]
pub struct Config {
    /// Directory of the log and the tables.
    pub dir: std::path::PathBuf,
    /// Settings of the underlying Raft group.
    pub replication: glimpse_replication::Config,
    /// How long an upload stays alive without renewing its lease, in state machine time.
    pub upload_lease: std::time::Duration,
    /// Memory budget for the tables, in bytes. Decoded records use up to a fifth of this in addition, and usually far
    /// less.
    pub table_cache_bytes: usize,
    /// A random id for this process that has never been used before.
    pub incarnation: u128,
}

/// The error returned when the registry cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The Raft group or its log could not be started.
    #[error(transparent)]
    Replication(#[from] glimpse_replication::StartError),
    /// A file or directory could not be accessed.
    #[error("{}: {error}", path.display())]
    Io {
        /// The file or directory.
        path: std::path::PathBuf,
        /// The underlying error.
        error: std::io::Error,
    },
    /// The tables could not be opened or read.
    #[error("{TABLES}: {0}")]
    Tables(String),
    /// The tables have a format that this version does not know. They are left unchanged.
    #[error("table format version {found} is not supported (this build supports {known})")]
    Format {
        /// The format found on disk.
        found: u32,
        /// The format that this version supports.
        known: u32,
    },
}

impl OpenError {
    /// Returns a closure that attributes an I/O error to `path`.
    fn io(path: &std::path::Path) -> impl Fn(std::io::Error) -> Self + Copy {
        move |error| Self::Io {
            path: path.to_owned(),
            error,
        }
    }

    fn from_table_error(error: impl std::fmt::Display) -> Self {
        Self::Tables(error.to_string())
    }
}
