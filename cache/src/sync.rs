//! The synchronization primitives used by the cache. Concurrency tests (`tests::schedules`) replace them with those of
//! the `shuttle` crate, which may switch threads at every use. All other builds use the real primitives.
//!
//! Channels and semaphores are tokio's even in those tests, so each call to them is a single step.

#[cfg(not(all(test, feature = "shuttle")))]
mod chosen {
    pub(crate) use std::sync::atomic;

    pub(crate) use parking_lot::{Mutex, MutexGuard, RwLock};
    pub(crate) use tokio::{spawn, task::spawn_blocking, time::timeout};
}

#[cfg(all(test, feature = "shuttle"))]
mod chosen {
    use std::time::Duration;

    use shuttle::future::{JoinHandle, yield_now};
    pub(crate) use shuttle::{future::spawn, sync::atomic};
    pub(crate) use shuttle_parking_lot::{Mutex, MutexGuard, RwLock};

    pub(crate) fn spawn_blocking<T: Send + 'static>(
        work: impl FnOnce() -> T + Send + 'static,
    ) -> JoinHandle<T> {
        spawn(async { work() })
    }

    /// Simulates a timeout without a clock: it expires after yielding to other tasks a few times.
    pub(crate) async fn timeout<F: Future>(_: Duration, future: F) -> Result<F::Output, ()> {
        let turns = async {
            for _ in 0..3 {
                yield_now().await;
            }
        };
        tokio::select! {
            biased;
            output = future => Ok(output),
            () = turns => Err(()),
        }
    }
}

pub(crate) use chosen::*;
