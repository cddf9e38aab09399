//! Small mechanisms that several crates share and that know nothing about images: locks, semaphores, single flight,
//! the table of jobs, rate limits, retries and the timing of disk calls.

pub mod disk_wait;
pub mod fair_share;
pub mod jobs;
pub mod keyed_locks;
pub mod log_throttle;
pub mod min_rate;
pub mod priority_semaphore;
pub mod rate_limit;
pub mod retries;
pub mod single_flight;
mod task;

use std::io;

pub use self::task::{BlockingTask, spawn, spawn_blocking};

/// Runs disk I/O on a blocking thread. A panic in it becomes an error.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let joined = spawn_blocking(work).await;
    joined.map_err(io::Error::other)?
}
