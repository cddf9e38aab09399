//! Rejects connections over the limit with a short 503. The request is not parsed, and the number of tasks is limited
//! so that they cannot pile up.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use glimpse_concurrency::log_throttle::LogThrottle;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    sync::Semaphore,
};

use super::LOG_INTERVAL;
use crate::error::RETRY_AFTER_SECONDS;

/// Maximum number of rejected connections that are kept open to drain their requests. Further ones are closed
/// immediately.
const MAX_LINGERING: usize = 64;

/// How long a rejected connection is kept open at most.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of bytes of a rejected request that are read and discarded.
const MAX_DISCARD_BYTES: u64 = 64 << 10;

const TEXT: &str = "Too many connections. Try again shortly.";

/// Rejects one listener's excess connections, and throttles the log messages about them.
pub(super) struct ConnectionRejector {
    response: String,
    lingering: Arc<Semaphore>,
    log_throttle: LogThrottle,
}

impl Default for ConnectionRejector {
    fn default() -> Self {
        let length = TEXT.len();
        Self {
            response: format!(
                "HTTP/1.1 503 Service Unavailable\r\n\
                 content-type: text/plain\r\n\
                 content-length: {length}\r\n\
                 retry-after: {RETRY_AFTER_SECONDS}\r\n\
                 connection: close\r\n\r\n{TEXT}"
            ),
            lingering: Arc::new(Semaphore::new(MAX_LINGERING)),
            log_throttle: LogThrottle::new(LOG_INTERVAL),
        }
    }
}

impl ConnectionRejector {
    /// Counts one rejection. If it is time to log, returns the number of rejections since the last message.
    pub(super) fn count_rejection_for_throttled_log(&mut self, now: Instant) -> Option<u64> {
        self.log_throttle.record(now)
    }

    /// Sends a 503 and closes the connection. The response fits in a new socket's empty buffer, so the write never
    /// waits. Unless `MAX_LINGERING` rejected connections are still open, the request is read and discarded before the
    /// close, because closing a socket with unread data resets it and the client might lose the response.
    pub(super) fn reject_connection(&mut self, mut stream: TcpStream) {
        // Ignore errors, because a peer that has disconnected needs no response.
        let _ = socket2::SockRef::from(&stream).send(self.response.as_bytes());
        let Ok(permit) = Arc::clone(&self.lingering).try_acquire_owned() else {
            return;
        };
        glimpse_concurrency::spawn(async move {
            let rest = async {
                stream.shutdown().await?;
                let mut request = (&mut stream).take(MAX_DISCARD_BYTES);
                tokio::io::copy(&mut request, &mut tokio::io::sink()).await
            };
            // The connection is closed whatever the result.
            let _ = tokio::time::timeout(LINGER_TIMEOUT, rest).await;
            drop(permit);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejection_logs_are_throttled() {
        let mut refusals = ConnectionRejector::default();
        let begin = Instant::now();
        assert_eq!(refusals.count_rejection_for_throttled_log(begin), Some(1));
        for second in 0..60 {
            assert_eq!(
                refusals.count_rejection_for_throttled_log(begin + Duration::from_secs(second)),
                None
            );
        }
        assert_eq!(
            refusals.count_rejection_for_throttled_log(begin + LOG_INTERVAL),
            Some(61)
        );
        assert_eq!(
            refusals.count_rejection_for_throttled_log(begin + LOG_INTERVAL),
            None
        );
    }
}
