//! Moves the registry out of a database or into one while it is in use (ops/DATABASE.md).
//!
//! Both ways go alike: copy all, compare, follow what has changed meanwhile, close the old home, carry the rest, open the new
//! one. At no moment do both answer, and each step can be broken off and done again. The work is done by the command, not by a
//! node.

pub(crate) mod export;
pub(crate) mod import;
pub(crate) mod socket;

use std::{io, os::unix::fs::PermissionsExt as _, path::PathBuf};

use glimpse_registry::{OpenError, mirror::Mirror};
use glimpse_replication::Fault;
use glimpse_sql::Finding;
use tempfile::TempDir;

use crate::{config::Config, data_dir::DataDirError};

/// Why the registry has not moved, or cannot be looked at.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Database(#[from] glimpse_sql::Error),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Members(#[from] crate::cluster::MembersError),
    #[error(transparent)]
    Store(#[from] glimpse_store::file::NotOurs),
    #[error("registry: {0}")]
    Open(#[from] OpenError),
    #[error(transparent)]
    Registry(#[from] glimpse_registry::Error),
    #[error(transparent)]
    Fault(#[from] Fault),
    #[error(transparent)]
    Io(#[from] io::Error),
    /// For people.
    #[error("{0}")]
    Refused(String),
    /// What stands in the way, and what is to be done about it.
    #[error("{1}")]
    Findings(Vec<Finding>, &'static str),
}

impl Error {
    /// With its findings, a line for each.
    pub(crate) fn in_full(&self) -> String {
        let Self::Findings(findings, _) = self else {
            return self.to_string();
        };
        let lines = findings
            .iter()
            .map(|it| format!("\n{}: {}", it.subject, crate::client::plain(&it.wrong)));
        format!("{self}{}", lines.collect::<String>())
    }
}

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

/// Goes on only without findings.
fn unless(findings: Vec<Finding>, advice: &'static str) -> Result<()> {
    match findings.is_empty() {
        true => Ok(()),
        false => Err(Error::Findings(findings, advice)),
    }
}

/// Room for copies of a registry, in the temporary directory; gone when dropped.
pub(crate) struct Scratch {
    folder: TempDir,
    memory: usize,
}

impl Scratch {
    pub(crate) fn new(config: &Config) -> io::Result<Self> {
        // Locations may hold secrets.
        let mut folder = tempfile::Builder::new();
        folder
            .prefix("glimpse-")
            .permissions(std::fs::Permissions::from_mode(0o700));
        Ok(Self {
            folder: folder.tempdir()?,
            memory: config.registry.table_cache / 2,
        })
    }

    /// A file that is not there yet, and the memory for it.
    pub(crate) fn place(&self) -> (PathBuf, usize) {
        let name = format!("{:016x}", rand::random::<u64>());
        (self.folder.path().join(name), self.memory)
    }

    /// An empty one.
    pub(crate) fn mirror(&self) -> Result<Mirror, OpenError> {
        let (path, memory) = self.place();
        Mirror::open(&path, memory)
    }
}
