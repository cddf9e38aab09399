//! Reads and discards the body of a refused request, so that the client can receive the response.

use axum::body::Body;
use bytes::Bytes;
use http_body_util::BodyExt as _;

/// The size and time limits for draining an unwanted request body.
#[derive(Clone, Copy)]
pub struct DrainLimits {
    size: u64,
    time: std::time::Duration,
}

impl DrainLimits {
    /// Takes the size and time limits from `[limits]`.
    pub fn from_limits(limits: &glimpse_config::Limits) -> Self {
        Self {
            size: limits.upload_drain_size,
            time: limits.upload_drain_timeout,
        }
    }

    /// Discards `body` until it ends or fails, or until the size or time limit is reached.
    pub async fn discard(self, mut body: Body) {
        let Self { size, time } = self;
        let reading = async move {
            let mut left = size;
            while let Some(Ok(frame)) = body.frame().await {
                let len = frame.data_ref().map_or(0, Bytes::len) as u64;
                match left.checked_sub(len) {
                    Some(rest) => left = rest,
                    None => break,
                }
            }
        };
        // On timeout the body is dropped, which closes the connection.
        drop(tokio::time::timeout(time, reading).await);
    }
}
