//! Code shared by the drivers for remote servers (`rbd`, `s3`, `swift`).

pub(crate) mod body;
pub(crate) mod http_client;
pub(crate) mod mark;
pub(crate) mod pages;
pub(crate) mod parts;
pub(crate) mod range;
mod streaming;
pub(crate) mod ttl_cache;

use std::{path::PathBuf, time::Duration};

use glimpse_base::Secret;
use glimpse_config::StoreConfig;

use crate::{Result, layers::Retry};

/// Protocol-independent settings of a remote store.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The name that the store records in the metadata of each object that it uploads. Objects without this name count
    /// as written by other software ([`crate::Stat::foreign`]).
    pub owner: String,
    /// How long to wait for the server to respond.
    pub timeout: Duration,
    /// Retry policy for each part of an upload. The driver applies it itself, because only the driver still has the
    /// part's data.
    pub retry: Retry,
    /// Minimum size in bytes of a part (`s3`) or segment (`swift`), or the size of a RADOS object (`rbd`).
    pub part_size: u64,
    /// Maximum number of parts of one upload that are in flight at once.
    pub parallel_parts: usize,
    /// `s3`, `swift`: bytes of memory that all uploads share for buffering parts. Each upload may hold one part beyond
    /// that.
    pub upload_memory: u64,
    /// `s3`, `swift`: whether the checksum of each part is verified.
    pub checksums: bool,
    /// `s3`, `swift`: whether to accept any TLS certificate.
    pub insecure: bool,
    /// `s3`, `swift`: a PEM file of trusted CAs. `None` uses the system's CAs.
    pub ca_file: Option<PathBuf>,
    /// `s3`, `swift`: the URL of an HTTP proxy for all requests to the store, or empty for no proxy.
    pub proxy: Secret,
    /// `rbd`: maximum number of concurrent blocking calls.
    pub threads: usize,
    /// `rbd`: whether to skip writing runs of zeros.
    pub thin_provisioning: bool,
}

impl Settings {
    /// Takes the settings from a store's configuration. The driver marks each object that it uploads with `owner`.
    pub fn new(store: &StoreConfig, owner: &str) -> Self {
        Self {
            owner: owner.to_owned(),
            timeout: store.remote_timeout(),
            retry: Retry::from(store),
            part_size: store.part_bytes(),
            parallel_parts: store.parallel_parts,
            upload_memory: store.upload_memory,
            checksums: store.checksums,
            insecure: store.https_insecure,
            ca_file: store.https_ca_certificates_file.clone(),
            proxy: store.proxy.clone(),
            threads: store.threads,
            thin_provisioning: store.thin_provisioning,
        }
    }
}

impl Default for Settings {
    fn default() -> Self {
        Self::new(&StoreConfig::default(), "")
    }
}

/// Reads a file of credentials without blocking the runtime.
pub(crate) async fn read_credentials_file(path: &str) -> std::io::Result<String> {
    let path = path.to_owned();
    glimpse_base::concurrency::blocking(move || glimpse_base::text::read(path)).await
}

/// Runs `undo`, which removes the data of a dropped upload, in the background. If it fails, the store later reports the
/// data as an unfinished upload ([`crate::Attempt`]).
pub(crate) fn spawn_upload_cleanup(undo: impl Future<Output = Result<()>> + Send + 'static) {
    if let Ok(runtime) = tokio::runtime::Handle::try_current() {
        runtime.spawn(async { log_cleanup_failure(undo.await) });
    }
}

/// Logs a failed cleanup, for a caller that cannot return the error or must return another one.
pub(crate) fn log_cleanup_failure(result: Result<()>) {
    if let Err(error) = result {
        tracing::warn!(%error, "cannot remove the parts of a failed upload from the store");
    }
}
