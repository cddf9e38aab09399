//! Work on the rows that have come, on another thread, while the database is asked for the next.

use glimpse_replication::Fault;
use tokio::task::JoinHandle;

use crate::error::Result;

/// Work that is under way.
pub(crate) struct Aside<T>(JoinHandle<Result<T>>);

impl<T: Send + 'static> Aside<T> {
    pub(crate) fn begin(work: impl FnOnce() -> Result<T> + Send + 'static) -> Self {
        Self(tokio::task::spawn_blocking(work))
    }

    /// Waits for it.
    pub(crate) async fn end(self) -> Result<T> {
        self.0.await.map_err(|cause| Fault {
            what: "taking rows over",
            cause: cause.to_string(),
        })?
    }
}
