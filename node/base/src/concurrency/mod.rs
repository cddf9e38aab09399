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

use std::{io, sync::LazyLock, thread};

pub use self::task::{BlockingTask, spawn, spawn_blocking};

/// Scales a limit that suits a small machine to this one.
pub fn scale_with_cores(limit: usize) -> usize {
    static CORES: LazyLock<usize> =
        LazyLock::new(|| thread::available_parallelism().map_or(1, usize::from));
    scale(limit, *CORES)
}

/// Allows `limit` for every 8 cores, but at least once and at most 8 times.
fn scale(limit: usize, cores: usize) -> usize {
    limit * (cores / 8).clamp(1, 8)
}

/// Runs disk I/O on a blocking thread. A panic in it becomes an error.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let joined = spawn_blocking(work).await;
    joined.map_err(io::Error::other)?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_grow_with_the_cores_within_bounds() {
        let limits = [1, 15, 16, 32, 64, 256].map(|cores| scale(10, cores));
        assert_eq!(limits, [10, 10, 20, 40, 80, 80]);
    }
}
