//! Rejects connections over the limit with a short 503, or with a 500 if a 503 would make the client repeat an upload
//! without its start. The number of tasks is limited so that they cannot pile up.

use std::{
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use glimpse_base::concurrency::log_throttle::LogThrottle;
use http::{HeaderName, Method, StatusCode};
use rustix::process::{Resource, getrlimit};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    sync::Semaphore,
};

use super::LOG_INTERVAL;
use crate::{error::RETRY_AFTER_SECONDS, upload_retries::UnsizedUpload};

/// Maximum number of rejected connections that are kept open to drain their requests. Further ones are closed
/// immediately.
const MAX_LINGERING: usize = 64;

/// The same for a process that may open at least `MANY_FILES` files. The more connections can wait for their request,
/// the fewer uploads get a 503 only because it has not arrived yet.
const MAX_LINGERING_WITH_MANY_FILES: usize = 1024;
const MANY_FILES: u64 = 16 << 10;

/// How long a rejected connection is kept open at most.
const LINGER_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of bytes of a rejected request that are read and discarded.
const MAX_DISCARD_BYTES: u64 = 64 << 10;

const TEXT: &str = "Too many connections. Try again shortly.";

/// How long a rejected connection is given to send the head of its request, and how much of the head is examined.
const HEAD_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_HEAD_BYTES: usize = 8 << 10;

/// Rejects one listener's excess connections, and throttles the log messages about them.
pub(super) struct ConnectionRejector {
    lingering: Arc<Semaphore>,
    log_throttle: LogThrottle,
}

impl Default for ConnectionRejector {
    fn default() -> Self {
        let lingering = match getrlimit(Resource::Nofile).current {
            Some(files) if files < MANY_FILES => MAX_LINGERING,
            Some(_) | None => MAX_LINGERING_WITH_MANY_FILES,
        };
        Self {
            lingering: Arc::new(Semaphore::new(lingering)),
            log_throttle: LogThrottle::new(LOG_INTERVAL),
        }
    }
}

impl ConnectionRejector {
    /// Counts one rejection. If it is time to log, returns the number of rejections since the last message.
    pub(super) fn count_rejection_for_throttled_log(&mut self, now: Instant) -> Option<u64> {
        self.log_throttle.record(now)
    }

    /// Responds and closes the connection. Unless too many rejected connections are still open, the request is read
    /// and discarded before the close, because closing a socket with unread data resets it and the client might lose
    /// the response.
    pub(super) fn reject_connection(&mut self, mut stream: TcpStream) {
        let Ok(permit) = Arc::clone(&self.lingering).try_acquire_owned() else {
            // Decide by what has already arrived. The socket does not block, and the response fits in its empty buffer.
            // Ignore errors, because a peer that has disconnected needs no response.
            let mut head = vec![0; MAX_HEAD_BYTES];
            let socket = socket2::SockRef::from(&stream);
            let length = io::Read::read(&mut &*socket, &mut head).unwrap_or(0);
            let _ = socket.send(build_response(&head[..length]).as_bytes());
            return;
        };

        glimpse_base::concurrency::spawn(async move {
            let rest = async {
                let mut head = Vec::with_capacity(MAX_HEAD_BYTES);
                let read = tokio::time::timeout(HEAD_TIMEOUT, read_head(&mut stream, &mut head));
                read.await.unwrap_or(Ok(()))?;
                stream.write_all(build_response(&head).as_bytes()).await?;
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

/// Reads up to the end of a request's head, which can arrive in several packets. A cancelled call leaves what has
/// arrived in `head`.
async fn read_head(stream: &mut (impl AsyncRead + Unpin), head: &mut Vec<u8>) -> io::Result<()> {
    let mut limited = stream.take(MAX_HEAD_BYTES as u64);
    while !head.windows(4).any(|bytes| bytes == b"\r\n\r\n") {
        if limited.read_buf(head).await? == 0 {
            break;
        }
    }
    Ok(())
}

/// Returns the response to a request that begins with `head`.
fn build_response(head: &[u8]) -> String {
    let mut status = StatusCode::SERVICE_UNAVAILABLE;
    if let Some(upload) = parse_upload(&String::from_utf8_lossy(head)) {
        status = upload.final_status(status);
    }
    let mut retry_after = String::new();
    if status == StatusCode::SERVICE_UNAVAILABLE {
        retry_after = format!("retry-after: {RETRY_AFTER_SECONDS}\r\n");
    }
    let length = TEXT.len();
    format!(
        "HTTP/1.1 {status}\r\n\
         content-type: text/plain\r\n\
         content-length: {length}\r\n\
         {retry_after}\
         connection: close\r\n\r\n{TEXT}"
    )
}

/// Reads the head of a request leniently, since it only chooses between two refusals.
fn parse_upload(head: &str) -> Option<UnsizedUpload> {
    let mut lines = head.lines();
    let target = lines.next()?.strip_prefix("PUT ")?;
    let path = target.split([' ', '?']).next()?;
    let fields = lines
        .take_while(|line| !line.is_empty())
        .filter_map(|line| {
            let (name, value) = line.split_once(':')?;
            Some((name.parse::<HeaderName>().ok()?, value.trim().parse().ok()?))
        });
    UnsizedUpload::from_any_request(&Method::PUT, path, &fields.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn upload_whose_head_arrives_in_pieces_is_not_told_to_retry() {
        let first = &b"PUT /v2/images/1/file HTTP/1.1\r\nhost: node\r\n"[..];
        let second = &b"transfer-encoding: chunked\r\n\r\n"[..];
        let mut head = Vec::new();
        read_head(&mut first.chain(second), &mut head)
            .await
            .unwrap();
        let response = build_response(&head);
        assert!(response.starts_with("HTTP/1.1 500 "), "{response}");
        assert!(!response.contains("retry-after"), "{response}");

        let response = build_response(b"GET /v2/images HTTP/1.1\r\n\r\n");
        assert!(response.starts_with("HTTP/1.1 503 "), "{response}");
        assert!(response.contains("\r\nretry-after: "), "{response}");
    }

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
