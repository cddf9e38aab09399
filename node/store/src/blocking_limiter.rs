//! Runs blocking calls outside the async threads, with a concurrency limit and an optional timeout.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::sync::Semaphore;

use crate::{Result, StoreError};

/// The limiter that all blocking calls of one store go through.
#[derive(Debug, Clone)]
pub(crate) struct BlockingLimiter {
    threads: usize,
    permits: Arc<Semaphore>,
    /// A lower limit for this kind of call, which applies in addition to `permits`.
    share: Option<Arc<Semaphore>>,
    /// The number of calls of this kind that have returned.
    completed: Arc<AtomicU64>,
    timeout: Option<Duration>,
}

impl BlockingLimiter {
    pub(crate) fn new(threads: usize, timeout: Option<Duration>) -> Self {
        let permits = threads.clamp(1, Semaphore::MAX_PERMITS);
        Self {
            threads: permits,
            permits: Arc::new(Semaphore::new(permits)),
            share: None,
            completed: Arc::default(),
            timeout,
        }
    }

    /// Returns a limiter for another kind of call, which may use only `threads` of this one's threads.
    pub(crate) fn with_share(&self, threads: usize) -> Self {
        let permits = threads.clamp(1, Semaphore::MAX_PERMITS);
        Self {
            share: Some(Arc::new(Semaphore::new(permits))),
            completed: Arc::default(),
            ..self.clone()
        }
    }

    /// Returns the same limiter without its timeout.
    pub(crate) fn without_timeout(&self) -> Self {
        Self {
            timeout: None,
            ..self.clone()
        }
    }

    /// Returns true if a call of any kind is running.
    pub(crate) fn is_busy(&self) -> bool {
        self.permits.available_permits() < self.threads
    }

    /// Returns the number of calls that have returned, with or without an error.
    pub(crate) fn completed(&self) -> u64 {
        self.completed.load(Ordering::Relaxed)
    }

    /// Runs `work` on a blocking thread. After a timeout the caller gets an error, but the call keeps its permit until
    /// it returns, so a hung file system ties up at most `threads` threads.
    pub(crate) async fn run<T, F>(&self, work: F) -> Result<T>
    where
        T: Send + 'static,
        F: FnOnce() -> io::Result<T> + Send + 'static,
    {
        let call = async {
            // The semaphores are never closed.
            let share = match &self.share {
                Some(share) => Arc::clone(share).acquire_owned().await.ok(),
                None => None,
            };
            let permit = Arc::clone(&self.permits).acquire_owned().await.ok();
            let completed = Arc::clone(&self.completed);
            glimpse_base::concurrency::spawn_blocking(move || {
                let _permits = (share, permit);
                let result = work();
                completed.fetch_add(1, Ordering::Relaxed);
                result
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
    async fn hung_writes_leave_a_thread_for_reads() {
        let reads = BlockingLimiter::new(2, Some(Duration::from_millis(20)));
        let writes = reads.with_share(1);
        let mut releases = Vec::new();
        for _ in 0..3 {
            let (release, hung) = mpsc::channel::<()>();
            releases.push(release);
            assert!(writes.run(move || Ok(hung.recv())).await.is_err());
        }
        let reads = reads.without_timeout();
        let read = tokio::time::timeout(Duration::from_secs(60), reads.run(|| Ok(())));
        read.await.unwrap().unwrap();
        assert_eq!((reads.completed(), writes.completed()), (1, 0));
    }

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
