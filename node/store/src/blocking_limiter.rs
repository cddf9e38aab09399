//! Runs blocking calls outside the async threads, with a concurrency limit and an optional timeout.

use std::{io, sync::Arc, time::Duration};

use tokio::sync::Semaphore;

use crate::{Result, StoreError};

/// The limiter that all blocking calls of one store go through.
#[derive(Clone)]
pub(crate) struct BlockingLimiter {
    permits: Arc<Semaphore>,
    timeout: Option<Duration>,
}

impl BlockingLimiter {
    pub(crate) fn new(threads: usize, timeout: Option<Duration>) -> Self {
        let permits = threads.clamp(1, Semaphore::MAX_PERMITS);
        Self {
            permits: Arc::new(Semaphore::new(permits)),
            timeout,
        }
    }

    /// Runs `work` on a blocking thread. After a timeout the caller gets an error, but the call keeps its permit until
    /// it returns, so a hung file system ties up at most `threads` threads.
    pub(crate) async fn run<T, F>(&self, work: F) -> Result<T>
    where
        T: Send + 'static,
        F: FnOnce() -> io::Result<T> + Send + 'static,
    {
        let call = async {
            let permit = Arc::clone(&self.permits)
                .acquire_owned()
                .await
                .map_err(|_| StoreError::unavailable("the store is closed"))?;
            tokio::task::spawn_blocking(move || {
                let _permit = permit;
                work()
            })
            .await
            .map_err(|_| StoreError::unavailable("a file operation panicked or was cancelled"))?
            .map_err(|error| StoreError::from_io(&error))
        };
        match self.timeout {
            None => call.await,
            Some(limit) => tokio::time::timeout(limit, call)
                .await
                .map_err(|_| StoreError::unavailable("the file system did not respond in time"))?,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn timed_out_call_keeps_its_permit() {
        let calls = BlockingLimiter::new(1, Some(Duration::from_millis(20)));
        let (release, hung) = mpsc::channel::<()>();
        let first = calls.run(move || {
            let _ = hung.recv();
            Ok(())
        });
        assert!(matches!(first.await, Err(StoreError::Unavailable(_))));
        let second = calls.run(|| Ok(())).await;
        assert!(matches!(second, Err(StoreError::Unavailable(_))));
        drop(release);
        let deadline = std::time::Instant::now() + Duration::from_secs(20);
        while calls.run(|| Ok(())).await.is_err() {
            assert!(
                std::time::Instant::now() < deadline,
                "the place never came free"
            );
        }
    }
}
