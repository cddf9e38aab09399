//! Reads and discards the body of a refused request, so that the client can receive the response.
//!
//! Python clients send their whole body before they read. If the connection closes first, they report only that over
//! TLS. The body is therefore read for as long as the client keeps sending it at a useful rate.

use std::{sync::LazyLock, time::Duration};

use axum::body::Body;
use bytes::Bytes;
use glimpse_base::concurrency::fair_share::ProjectSemaphores;
use http_body_util::BodyExt as _;
use tokio::{
    sync::Semaphore,
    time::{Instant, timeout, timeout_at},
};

/// The period over which a refused client must keep up `limits.upload_min_rate`.
const RATE_WINDOW: Duration = Duration::from_secs(5);

/// The drains that may last longer than one `RATE_WINDOW`. Refused callers must not be able to occupy all connections.
static LONG_DRAINS: Semaphore = Semaphore::const_new(32);

/// One project's share of `LONG_DRAINS`. It is less than half, because a client can also use the share of the callers
/// without a project by omitting its token.
static PROJECT_DRAINS: LazyLock<ProjectSemaphores> = LazyLock::new(|| ProjectSemaphores::new(8));

/// The size and time limits for draining an unwanted request body.
#[derive(Clone, Copy)]
pub struct DrainLimits {
    size: u64,
    time: Duration,
    min_window_bytes: u64,
}

impl DrainLimits {
    /// Takes the size and time limits from `[limits]`.
    pub fn from_limits(limits: &glimpse_config::Limits) -> Self {
        Self {
            size: limits.upload_drain_size,
            time: limits.upload_drain_timeout,
            min_window_bytes: limits.upload_min_rate.saturating_mul(RATE_WINDOW.as_secs()),
        }
    }

    /// Discards `body` until it ends, fails or stalls, or until the size or time limit is reached.
    pub async fn discard(self, body: Body) {
        let permit = LONG_DRAINS.try_acquire();
        self.discard_body_within_limits(body, permit.is_ok()).await;
    }

    /// Like [`Self::discard`], but within the share of `project`. Callers without a project have one share together.
    pub async fn discard_body_for_project(self, project: Option<String>, body: Body) {
        let share = PROJECT_DRAINS.for_project(project.as_deref());
        match share.try_acquire_owned() {
            Ok(_permit) => self.discard(body).await,
            Err(_) => self.discard_body_within_limits(body, false).await,
        }
    }

    async fn discard_body_within_limits(self, mut body: Body, has_permit: bool) {
        let reading = async move {
            let mut left = self.size;
            let mut window_bytes = 0;
            let mut window_end = Instant::now() + RATE_WINDOW;
            while let Ok(Some(Ok(frame))) = timeout_at(window_end, body.frame()).await {
                let len = frame.data_ref().map_or(0, Bytes::len) as u64;
                match left.checked_sub(len) {
                    Some(rest) => left = rest,
                    None => break,
                }
                window_bytes += len;
                if window_bytes >= self.min_window_bytes {
                    window_bytes = 0;
                    window_end = Instant::now() + RATE_WINDOW;
                }
            }
        };
        let time = if has_permit {
            self.time
        } else {
            self.time.min(RATE_WINDOW)
        };
        // On timeout the body is dropped, which closes the connection.
        drop(timeout(time, reading).await);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{StreamExt as _, future::join_all, stream};
    use tokio::sync::Mutex;

    use super::*;

    /// Serializes the tests, which use the same static semaphores.
    static SERIAL: Mutex<()> = Mutex::const_new(());

    /// Drains a body that arrives over 100 simulated seconds, and returns for how many seconds it was read.
    async fn drained_seconds(project: Option<&str>, bytes_per_second: usize) -> u64 {
        let limits = DrainLimits::from_limits(&glimpse_config::Limits::default());
        let piece = Bytes::from(vec![0_u8; bytes_per_second]);
        let pieces = stream::repeat(piece).take(100).then(|piece| async move {
            tokio::time::sleep(Duration::from_secs(1)).await;
            Ok::<_, std::io::Error>(piece)
        });
        let start = Instant::now();
        let project = project.map(str::to_owned);
        limits
            .discard_body_for_project(project, Body::from_stream(pieces))
            .await;
        start.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn discarding_slow_or_excess_request_bodies_stops_early() {
        let _serial = SERIAL.lock().await;
        for (bytes_per_second, other_drains, seconds) in
            [(1 << 20, 0, 100), (10, 0, 5), (1 << 20, 32, 5)]
        {
            let _others = LONG_DRAINS.try_acquire_many(other_drains).unwrap();
            assert_eq!(drained_seconds(None, bytes_per_second).await, seconds);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn request_body_discard_slots_are_limited_per_project() {
        let _serial = SERIAL.lock().await;
        let flood = |project| join_all((0..32).map(move |_| drained_seconds(project, 1 << 20)));
        let other = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            drained_seconds(Some("other"), 1 << 20).await
        };
        let (greedy, anonymous, other) = tokio::join!(flood(Some("greedy")), flood(None), other);
        for drains in [greedy, anonymous] {
            assert_eq!(drains.iter().filter(|&&seconds| seconds == 100).count(), 8);
        }
        assert_eq!(other, 100);
        assert_eq!(drained_seconds(Some("greedy"), 1 << 20).await, 100);
    }
}
