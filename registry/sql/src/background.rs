//! Processes fetched rows on a blocking thread while the caller queries the database for the next page.

use glimpse_replication::Fault;
use tokio::task::JoinHandle;

use crate::error::Result;

/// A handle to work that is running on a blocking thread.
pub(crate) struct BackgroundWork<T>(JoinHandle<Result<T>>);

impl<T: Send + 'static> BackgroundWork<T> {
    pub(crate) fn spawn(work: impl FnOnce() -> Result<T> + Send + 'static) -> Self {
        Self(tokio::task::spawn_blocking(work))
    }

    /// Waits for the work to finish and returns its result.
    pub(crate) async fn join(self) -> Result<T> {
        let joined = self.0.await;
        joined.map_err(|cause| Fault::new("loading rows from the database", cause))?
    }
}
