//! Reads and discards the body of a refused request, so that the client can receive the response.
//!
//! Python clients send their whole body before they read. If the connection closes first, they report only that over
//! TLS. The body is therefore read for as long as the client keeps sending it at a useful rate.

use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http_body_util::BodyExt as _;
use tokio::{
    sync::Semaphore,
    time::{Instant, timeout, timeout_at},
};

/// The period over which a refused client must keep up `limits.upload_min_rate`.
const RATE_WINDOW: Duration = Duration::from_secs(5);

/// The drains that may last longer than one `RATE_WINDOW`. Refused callers must not be able to occupy all connections.
static LONG_DRAINS: Semaphore = Semaphore::const_new(32);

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
    pub async fn discard(self, mut body: Body) {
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
        let permit = LONG_DRAINS.try_acquire();
        let time = if permit.is_ok() {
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
    use futures_util::{StreamExt as _, stream};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_limited_number_of_steady_clients_is_drained_to_the_end() {
        let limits = DrainLimits::from_limits(&glimpse_config::Limits::default());
        for (bytes_per_second, other_drains, seconds) in
            [(1 << 20, 0, 100), (10, 0, 5), (1 << 20, 32, 5)]
        {
            let _others = LONG_DRAINS.try_acquire_many(other_drains).unwrap();
            let pieces = stream::iter(0..100).then(move |_| async move {
                tokio::time::sleep(Duration::from_secs(1)).await;
                Ok::<_, std::io::Error>(vec![0_u8; bytes_per_second])
            });
            let start = Instant::now();
            limits.discard(Body::from_stream(pieces)).await;
            assert_eq!(start.elapsed().as_secs(), seconds);
        }
    }
}
