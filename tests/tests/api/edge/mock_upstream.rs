//! A mock upstream that sends exactly the bytes a test chooses and records the requests it receives.

use std::sync::Arc;

use bytes::Bytes;
use glimpse_tests::{md5_hex, read_request_head, sha512_hex};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    sync::mpsc,
    task::JoinHandle,
};

/// A mock upstream that handles one request per connection.
pub(super) struct MockUpstream {
    pub(super) url: String,
    seen: Arc<Mutex<Vec<String>>>,
    task: JoinHandle<()>,
}

impl MockUpstream {
    /// Starts a mock that passes each connection and its request headers to `take`. The mock answers an edge's health
    /// checks and schema requests itself.
    async fn with_handler(take: impl Fn(String, TcpStream) + Send + Sync + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let seen = Arc::<Mutex<Vec<_>>>::default();
        let take = Arc::new(take);
        let all = Arc::clone(&seen);
        let task = tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let all = Arc::clone(&all);
                let take = Arc::clone(&take);
                tokio::spawn(async move {
                    let head = read_request_head(&mut stream).await.ok()?;
                    if head.contains("/ HTTP/1.1\r\nuser-agent: glimpse-edge") {
                        return stream.write_all(&build_response(200, "", b"")).await.ok();
                    }
                    if head.contains("/v2/schemas/") {
                        return stream.write_all(&build_response(404, "", b"")).await.ok();
                    }
                    all.lock().push(head.clone());
                    take(head, stream);
                    Some(())
                });
            }
        });
        Self { url, seen, task }
    }

    /// Starts a mock that responds with whatever `response` returns for the request headers.
    pub(super) async fn start(response: impl Fn(&str) -> Vec<u8> + Send + Sync + 'static) -> Self {
        Self::with_handler(move |head, mut stream| {
            let response = response(&head);
            tokio::spawn(async move {
                stream.write_all(&response).await?;
                stream.shutdown().await?;
                stream.read_to_end(&mut Vec::new()).await
            });
        })
        .await
    }

    /// Starts a mock that hands its connections to the test through a channel.
    pub(super) async fn start_manual() -> (Self, mpsc::UnboundedReceiver<(String, TcpStream)>) {
        let (give, take) = mpsc::unbounded_channel();
        (
            Self::with_handler(move |head, stream| drop(give.send((head, stream)))).await,
            take,
        )
    }

    /// Returns the request line and headers of every request received.
    pub(super) fn requests(&self) -> Vec<String> {
        self.seen.lock().clone()
    }
}

impl Drop for MockUpstream {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Builds a well-formed response. Each header in `fields` must end with CRLF.
pub(super) fn build_response(status: u16, fields: &str, body: &[u8]) -> Vec<u8> {
    let length = body.len();
    let head = format!(
        "HTTP/1.1 {status} X\r\nconnection: close\r\n{fields}content-length: {length}\r\n\r\n"
    );
    [head.as_bytes(), body].concat()
}

/// Returns the metadata of an active image with the given data.
pub(super) fn image_record(data: &[u8]) -> Value {
    json!({
        "status": "active",
        "size": data.len(),
        "checksum": md5_hex(data),
        "os_hash_algo": "sha512",
        "os_hash_value": sha512_hex(data),
    })
}

/// Parses the first and last byte positions from a request's `Range` header.
pub(super) fn requested_range(head: &str) -> Option<(usize, usize)> {
    let (first, last) = head
        .split_once("range: bytes=")?
        .1
        .lines()
        .next()?
        .split_once('-')?;
    Some((first.parse().ok()?, last.parse().ok()?))
}

/// Builds the response that a correct Image API would give, whatever image ID is requested.
pub(super) fn correct_response(head: &str, record: &Value, data: &Bytes) -> Vec<u8> {
    match requested_range(head) {
        _ if !head.contains("/file ") => build_response(200, "", record.to_string().as_bytes()),
        Some((first, last)) => {
            let field = format!("content-range: bytes {first}-{last}/{}\r\n", data.len());
            build_response(206, &field, &data[first..=last])
        }
        None => build_response(200, "", data),
    }
}
