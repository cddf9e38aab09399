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

use crate::{Result, Secret, layers::Retry};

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

impl Default for Settings {
    fn default() -> Self {
        Self {
            owner: String::new(),
            timeout: Duration::from_secs(30),
            retry: Retry::default(),
            part_size: 16 << 20,
            parallel_parts: 8,
            upload_memory: 256 << 20,
            checksums: true,
            insecure: false,
            ca_file: None,
            proxy: Secret::default(),
            threads: 10,
            thin_provisioning: false,
        }
    }
}

/// A key of a driver's configuration, and what is wrong with it.
pub type Problem = (&'static str, &'static str);

/// Reads a file of credentials without blocking the runtime.
pub(crate) async fn read_credentials_file(path: &str) -> std::io::Result<String> {
    let path = path.to_owned();
    glimpse_concurrency::blocking(move || glimpse_text::read(path)).await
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
