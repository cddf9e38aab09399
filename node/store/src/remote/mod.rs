//! What the drivers of servers (`rbd`, `s3`, `swift`) have in common.

pub(crate) mod mark;
pub(crate) mod pages;
pub(crate) mod parts;
pub(crate) mod range;
pub(crate) mod recent;
pub(crate) mod web;

use std::{path::PathBuf, time::Duration};

use crate::{Result, Secret, StoreError, layers::Retry};

/// How a server is dealt with, whatever it speaks.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Whose objects are put: it is noted on each, and what others put there is [`crate::Stat::foreign`].
    pub owner: String,
    /// How long the server may be silent.
    pub timeout: Duration,
    /// For each part of an upload, which no layer could send again.
    pub retry: Retry,
    /// Bytes of a part (`s3`) or a segment (`swift`) at least, and of an object of RADOS (`rbd`).
    pub part_size: u64,
    /// Parts of one upload that are on their way at once at most.
    pub parallel_parts: usize,
    /// `s3`, `swift`: bytes of parts that all uploads together hold beyond one part each.
    pub upload_memory: u64,
    /// `s3`, `swift`: have the server compare each part with its checksum.
    pub checksums: bool,
    /// `s3`, `swift`: take any certificate.
    pub insecure: bool,
    /// `s3`, `swift`: who must have signed the certificates, PEM; `None`: whom the system trusts.
    pub ca_file: Option<PathBuf>,
    /// `s3`, `swift`: the URL of an HTTP proxy for all requests to the store; empty: none.
    pub proxy: Secret,
    /// `rbd`: calls that block, at once at most.
    pub threads: usize,
    /// `rbd`: leave out runs of zeros.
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

/// Those of the problems that are there.
pub(crate) fn problems(all: impl IntoIterator<Item = (bool, Problem)>) -> Vec<Problem> {
    let found = all.into_iter().filter(|(is_there, _)| *is_there);
    found.map(|(_, problem)| problem).collect()
}

/// The bytes of one upload so far, held to what was declared.
pub(crate) struct Count {
    pub(crate) declared: Option<u64>,
    pub(crate) written: u64,
}

impl Count {
    pub(crate) fn new(declared: Option<u64>) -> Self {
        let written = 0;
        Self { declared, written }
    }

    /// `Damaged` past the declared size.
    pub(crate) fn add(&mut self, bytes: usize) -> Result<()> {
        self.written += bytes as u64;
        match self.declared {
            Some(declared) if self.written > declared => self.end().map(drop),
            _ => Ok(()),
        }
    }

    /// All bytes; `Damaged` where another size was declared.
    pub(crate) fn end(&self) -> Result<u64> {
        match (self.declared, self.written) {
            (Some(declared), written) if written != declared => Err(StoreError::Damaged(format!(
                "{written} bytes came, {declared} were declared"
            ))),
            (_, written) => Ok(written),
        }
    }
}

/// Reads a file of credentials without blocking the runtime.
pub(crate) async fn read_text(path: &str) -> std::io::Result<String> {
    let path = path.to_owned();
    tokio::task::spawn_blocking(move || glimpse_text::read(path)).await?
}

/// Cleans up after a write that was dropped. What stays is an [`crate::Attempt`].
pub(crate) fn undo_aside(undo: impl Future<Output = Result<()>> + Send + 'static) {
    if let Ok(runtime) = tokio::runtime::Handle::try_current() {
        runtime.spawn(async { warn_of_rest(undo.await) });
    }
}

/// Tells of a clean-up that failed, where nobody waits for it or another error has to be told.
pub(crate) fn warn_of_rest(undone: Result<()>) {
    if let Err(error) = undone {
        tracing::warn!(%error, "parts of a failed upload stay in their store for now");
    }
}
