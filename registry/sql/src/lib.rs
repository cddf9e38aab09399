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
//! in the meantime (`export`, `put`). Soft-deleted rows have no records and are transferred separately
//! (`soft_deleted`).
//!
//! [`Mirror`]: glimpse_registry::mirror::Mirror

mod backend;
mod background;
mod check;
mod cipher;
mod compare;
mod config;
mod connection;
mod copy;
mod definers;
mod error;
mod export;
mod fence;
mod galera;
mod glance;
mod glance_schema;
mod id_range;
mod id_scan;
mod import;
mod inbox;
mod ledger;
mod migrate;
mod purge;
mod put;
mod reads;
mod recovery;
mod removal;
mod restrictions;
mod running_nodes;
mod s3_keys;
mod schema;
mod server_clock;
mod session;
mod soft_deleted;
mod target;
mod times;
mod unsupported_stores;
mod value;
mod writes;

pub use crate::running_nodes::read_cluster;
pub use crate::server_clock::read_server_clock;
pub use crate::unsupported_stores::UnsupportedStores;
pub use crate::{
    backend::{MIRROR, open},
    check::{check, stats},
    cipher::Cipher,
    compare::{Finding, compare, differences},
    config::{Config, Progress},
    copy::read,
    definers::trigger_definer_warning,
    error::Error,
    export::{Export, Readiness},
    import::{Import, reopen},
    migrate::{
        Migrated, closed, identify, migrate, migrate_unattended, require_glance,
        require_trigger_privilege,
    },
    soft_deleted::counts,
    target::{Dialect, Target},
};
pub use crate::{
    check::glance_revisions, purge::purge_soft_deleted_rows, recovery::repair_restored_schema,
};
pub use crate::{
    removal::{Settlement, require_stopped_nodes, require_trigger_removal, settle_and_remove},
    s3_keys::{S3Keys, S3Locations},
};
