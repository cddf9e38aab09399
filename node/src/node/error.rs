//! The errors of starting and stopping a node, with advice for the operator.

use std::path::PathBuf;

use glimpse_auth::policy::PolicySetupError;
use glimpse_base::{
    data_dir::{DataDirError, RECOVERY_ADVICE},
    tls::TlsError,
};
use glimpse_cluster::MembersError;
use glimpse_data::stores::StoreOpenError;
use glimpse_http::serve::ListenError;
use rustix::io::Errno;

/// Why a node failed to start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StartError {
    /// The data directory could not be opened.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The cluster membership could not be set up.
    #[error(transparent)]
    Members(#[from] MembersError),
    /// The replicated registry could not be opened.
    #[error("registry in {}: {cause}{}", dir.display(), registry_error_advice(cause))]
    Registry {
        /// The registry's directory.
        dir: PathBuf,
        /// The underlying error.
        cause: glimpse_registry::OpenError,
    },
    /// The database could not be opened.
    #[error("{url}: {cause}")]
    Database {
        /// The database URL, without its password.
        url: String,
        /// The underlying error.
        cause: glimpse_sql::Error,
    },
    /// The metadata backend is unusable, for example because it does not match the data directory.
    #[error("{0}")]
    Backend(String),
    /// The disk cache or the manifests could not be opened.
    #[error("cache: {0}{hint}", hint = cache_error_advice(.0))]
    Cache(#[from] glimpse_cache::Error),
    /// A store could not be opened.
    #[error(transparent)]
    Store(#[from] StoreOpenError),
    /// The policy files could not be loaded, or the client for remote checks could not be created.
    #[error(transparent)]
    Policy(#[from] PolicySetupError),
    /// An edge-specific component failed to start.
    #[error("{0}")]
    Edge(String),
    /// The staging directory could not be opened.
    #[error("import.staging_dir: {0}")]
    Staging(String),
    /// The Keystone client could not be created.
    #[error(transparent)]
    Keystone(#[from] glimpse_auth::keystone::SetupError),
    /// The certificate of the API listener could not be loaded.
    #[error("api.tls: {0}")]
    Tls(#[from] TlsError),
    /// A listener could not be bound.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// The node was told to stop before its new cluster had a quorum.
    #[error("stopped before the cluster had formed")]
    Stopped,
    /// A startup task panicked or was cancelled.
    #[error("startup was interrupted: {0}")]
    Aborted(#[from] tokio::task::JoinError),
}

/// An edge reports its startup errors with the same messages and exit codes as a node.
impl From<glimpse_edge::StartError> for StartError {
    fn from(error: glimpse_edge::StartError) -> Self {
        match error {
            glimpse_edge::StartError::DataDir(cause) => cause.into(),
            glimpse_edge::StartError::Cache(cause) => cause.into(),
            glimpse_edge::StartError::Policy(cause) => cause.into(),
            glimpse_edge::StartError::Keystone(cause) => cause.into(),
            glimpse_edge::StartError::Tls(cause) => cause.into(),
            glimpse_edge::StartError::Listen(cause) => cause.into(),
            glimpse_edge::StartError::Aborted(cause) => cause.into(),
            glimpse_edge::StartError::Settings(cause) => Self::Edge(cause),
        }
    }
}

/// Returns advice to append to an error from opening the cache.
fn cache_error_advice(cause: &glimpse_cache::Error) -> &'static str {
    if matches!(cause, glimpse_cache::Error::Format { .. }) {
        ". A later version wrote the directory `cache` in node.data_dir, or its FORMAT file is damaged or missing: move that \
             directory away and start the node again"
    } else {
        ""
    }
}

/// Returns advice to append to an error from opening the registry.
fn registry_error_advice(cause: &glimpse_registry::OpenError) -> String {
    use glimpse_registry::OpenError;
    use glimpse_replication::{SYNC_MARKER, StartError as Group};
    // The registry's errors carry only the text of an I/O error.
    let text = cause.to_string();
    let is_cause = |errno: &Errno| text.contains(&std::io::Error::from(*errno).to_string());
    if [Errno::NOSPC, Errno::DQUOT].iter().any(is_cause) {
        return "; the disk is full, and nothing is lost: free a few MiB and start the node again"
            .to_owned();
    }
    let damaged = format!(
        "; nothing was repaired or rebuilt. Keep a copy of the directory, check the disk, {RECOVERY_ADVICE}"
    );
    match cause {
        OpenError::Tables(_) | OpenError::Replication(Group::Damaged(_) | Group::Fault(_)) => {
            damaged
        }
        OpenError::Replication(Group::LostWrites(_)) => format!(
            "{damaged}. A node without a cluster can also start without the lost writes: rename log/{SYNC_MARKER} to \
             log/torn-{SYNC_MARKER} in that directory"
        ),
        OpenError::Format { .. } | OpenError::Replication(Group::Format { .. }) => {
            "; nothing was changed: start a version of Glimpse that supports this format".to_owned()
        }
        OpenError::Io { .. } | OpenError::Replication(Group::Io(_) | Group::Config(_)) => {
            String::new()
        }
    }
}

/// Why a running node did not shut down cleanly.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RunError {
    /// The registry failed because of a disk error or a bug.
    #[error("the registry has failed: {0}")]
    Faulted(String),
    /// A component did not stop cleanly. Acknowledged writes are still durable.
    #[error("{part} did not stop cleanly: {cause}")]
    Stop {
        /// The name of the component.
        part: &'static str,
        /// A description of the error.
        cause: String,
    },
}
