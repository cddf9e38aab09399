//! Migrates the registry into or out of a database while it is in use (see docs/migrate.md).
//!
//! Both directions take the same steps: copy everything, compare, catch up with the changes made meanwhile, close the
//! old backend, copy the last changes, and open the new backend. The two backends never serve requests at the same
//! time, and every step can be interrupted and repeated. The work runs in the command's process, not in a node.

pub(crate) mod export;
pub(crate) mod import;
pub(crate) mod socket;

use std::{io, os::unix::fs::PermissionsExt as _, path::PathBuf};

use glimpse_base::{data_dir::DataDirError, text::terminal::escape_inline};
use glimpse_config::Config;
use glimpse_registry::{OpenError, mirror::Mirror};
use glimpse_replication::Fault;
use glimpse_sql::Finding;
use tempfile::TempDir;

/// An error in migrating or inspecting the registry.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Database(#[from] glimpse_sql::Error),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Members(#[from] glimpse_cluster::MembersError),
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
    /// A refusal, with a message for the operator.
    #[error("{0}")]
    Refused(String),
    /// The problems that block the migration, and advice on how to resolve them.
    #[error("{1}")]
    Findings(Vec<Finding>, &'static str),
}

impl From<anyhow::Error> for Error {
    fn from(error: anyhow::Error) -> Self {
        Self::Refused(format!("{error:#}"))
    }
}

impl Error {
    /// Formats the error followed by its findings, one per line.
    pub(crate) fn format_with_findings(&self) -> String {
        let Self::Findings(findings, _) = self else {
            return self.to_string();
        };
        let line =
            |finding: &Finding| format!("\n{}: {}", finding.subject, escape_inline(&finding.wrong));
        format!("{self}{}", findings.iter().map(line).collect::<String>())
    }
}

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

/// Fails with `advice` if there are any findings.
fn fail_on_findings(findings: Vec<Finding>, advice: &'static str) -> Result<()> {
    if findings.is_empty() {
        Ok(())
    } else {
        Err(Error::Findings(findings, advice))
    }
}

/// A temporary directory for copies of a registry, deleted on drop.
pub(crate) struct ScratchDir {
    folder: TempDir,
    memory: usize,
}

impl ScratchDir {
    pub(crate) fn new(config: &Config) -> io::Result<Self> {
        // Keep the directory private, because image locations may contain secrets.
        let mut folder = tempfile::Builder::new();
        folder
            .prefix("glimpse-")
            .permissions(std::fs::Permissions::from_mode(0o700));
        Ok(Self {
            folder: folder.tempdir()?,
            memory: config.registry.table_cache / 2,
        })
    }

    /// Returns an unused file path and the memory budget for a registry copy stored there.
    pub(crate) fn new_path_with_memory_budget(&self) -> (PathBuf, usize) {
        let name = format!("{:016x}", rand::random::<u64>());
        (self.folder.path().join(name), self.memory)
    }

    /// Creates an empty registry copy in the directory.
    pub(crate) fn create_empty_registry_copy(&self) -> Result<Mirror, OpenError> {
        let (path, memory) = self.new_path_with_memory_budget();
        Mirror::open(&path, memory)
    }
}
