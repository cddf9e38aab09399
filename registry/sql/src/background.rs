//! Processes fetched rows on a blocking thread while the caller queries the database for the next page.

use tokio::task::JoinHandle;

use crate::error::{Result, fault};

/// A handle to work that is running on a blocking thread.
pub(crate) struct BackgroundWork<T>(JoinHandle<Result<T>>);

impl<T: Send + 'static> BackgroundWork<T> {
    pub(crate) fn spawn(work: impl FnOnce() -> Result<T> + Send + 'static) -> Self {
        Self(tokio::task::spawn_blocking(work))
    }

    /// Waits for the work to finish and returns its result.
    pub(crate) async fn join(self) -> Result<T> {
        let joined = self.0.await;
        joined.map_err(|cause| fault("loading rows from the database", cause))?
    }
}
