//! Lets a handler wait for a lock or permit within a time limit, and run blocking work off the async threads.

use glimpse_base::ImageId;
use tokio::{sync::Mutex, task::JoinError, time::timeout};

use crate::{ApiError, ApiResult, metrics::ApiMetrics, state::ApiState};

/// Number of locks in `RetryLocks`. An image's ID selects its lock. Few images are contended at once, so two of them
/// rarely share a lock, and a lock costs only a few bytes.
const RETRY_LOCK_COUNT: usize = 64;

/// Locks that serialize the retries of updates after a version conflict, so that many clients changing one image
/// through this node succeed in turn instead of conflicting repeatedly.
pub(crate) struct RetryLocks([Mutex<()>; RETRY_LOCK_COUNT]);

impl RetryLocks {
    pub(crate) fn new() -> Self {
        Self(std::array::from_fn(|_| Mutex::new(())))
    }

    pub(crate) fn lock_for(&self, id: ImageId) -> &Mutex<()> {
        let [.., last] = id.0;
        &self.0[usize::from(last) % RETRY_LOCK_COUNT]
    }
}

/// Waits for a lock or permit, or fails with 503 after `limits.queue_timeout`.
pub(crate) async fn acquire_with_timeout<T>(
    app: &ApiState,
    waiting: impl Future<Output = T>,
) -> ApiResult<T> {
    let acquired = timeout(app.config.limits.queue_timeout, waiting).await;
    acquired.map_err(|_| {
        app.metrics.group::<ApiMetrics>().http_refused_turns.inc();
        ApiError::busy("requests of this kind")
    })
}

/// Runs `work` on the blocking thread pool. A panic in it is propagated to the request handler.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> ApiResult<T> {
    join_propagating_panic(glimpse_base::concurrency::spawn_blocking(work)).await
}

/// Waits for a task. A panic in it is propagated to the request handler.
pub(crate) async fn join_propagating_panic<T>(
    task: impl Future<Output = Result<T, JoinError>>,
) -> ApiResult<T> {
    task.await.map_err(|error| match error.try_into_panic() {
        Ok(panic) => std::panic::resume_unwind(panic),
        Err(_) => ApiError::unavailable("The node is stopping. Retry later."),
    })
}
