//! An HTTP store that serves generated content and counts the bytes read from it.
//!
//! Each file's name encodes the key, kind and size of its data, so the server stores nothing. The files use the Image API's
//! download paths, so the server can also stand in for a well-behaved image service when the harness itself is tested.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum as _;
use http::{
    Method, Request, Response, StatusCode,
    header::{ACCEPT_RANGES, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, ETAG, RANGE},
};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::{net::TcpListener, sync::RwLock};

use super::{
    content::{ContentBody, DataKind, ImageData},
    request::NewImage,
};

/// The origin server. It runs until the program exits.
pub(crate) struct Origin {
    /// The base URL at which the service under test reaches this server.
    pub(crate) root: String,
    /// Total number of body bytes sent.
    sent: Arc<AtomicU64>,
    /// A lock that simulates a server stall: all responses are delayed while it is held for writing.
    pub(crate) gate: Arc<RwLock<()>>,
}

impl Origin {
    /// Starts the server on `address`.
    pub(crate) async fn start(address: SocketAddr) -> Result<Arc<Self>> {
        ensure!(
            !address.ip().is_unspecified(),
            "--origin must be an address at which the service can reach this machine, not {address}"
        );
        let listener = TcpListener::bind(address).await;
        let listener = listener.with_context(|| format!("listening on {address}"))?;
        let origin = Arc::new(Self {
            root: format!("http://{}", listener.local_addr()?),
            sent: Arc::default(),
            gate: Arc::default(),
        });
        let sent = Arc::clone(&origin.sent);
        let gate = Arc::clone(&origin.gate);
        tokio::spawn(async move {
            loop {
                let Ok((stream, _)) = listener.accept().await else {
                    // Accepting failed, for example for lack of file descriptors. Wait briefly and try again.
                    tokio::time::sleep(Duration::from_millis(50)).await;
                    continue;
                };
                let sent = Arc::clone(&sent);
                let gate = Arc::clone(&gate);
                let service = service_fn(move |request| {
                    let answer = serve_content(&request, &sent);
                    let gate = Arc::clone(&gate);
                    async move {
                        drop(gate.read().await);
                        Ok::<_, !>(answer)
                    }
                });
                let connection = http1::Builder::new()
                    .timer(TokioTimer::new())
                    .serve_connection(TokioIo::new(stream), service);
                // Ignore connection errors, such as a client that disconnects.
                tokio::spawn(async move { drop(connection.await) });
            }
        });
        Ok(origin)
    }

    /// Returns the URL of an image's content on this server.
    pub(crate) fn url(&self, image: &NewImage) -> String {
        let id = image_id_for(image.data, image.size);
        format!("{}/v2/images/{id}/file", self.root)
    }

    /// Returns the total number of body bytes sent.
    pub(crate) fn bytes_sent(&self) -> u64 {
        self.sent.load(Relaxed)
    }
}

/// Returns the image ID under which the origin serves `size` bytes of `content`.
pub(crate) fn image_id_for(content: ImageData, size: u64) -> String {
    format!("{:016x}-{}-{size}", content.key, content.kind.name())
}

fn serve_content(request: &Request<Incoming>, sent: &Arc<AtomicU64>) -> Response<ContentBody> {
    let nothing = ImageData::random(0).body(0..0, Arc::clone(sent));
    let mut answer = Response::new(nothing);
    let Some((content, size)) = parse_path(request.uri().path()) else {
        *answer.status_mut() = StatusCode::NOT_FOUND;
        return answer;
    };
    let range = request
        .headers()
        .get(RANGE)
        .and_then(|text| text.to_str().ok());
    let range = range.and_then(|text| parse_range(text, size));
    let served = range.clone().unwrap_or(0..size);
    let length = served.end - served.start;
    if *request.method() != Method::HEAD {
        *answer.body_mut() = content.body(served.clone(), Arc::clone(sent));
    }
    let headers = answer.headers_mut();
    headers.insert(CONTENT_LENGTH, length.into());
    headers.insert(ACCEPT_RANGES, http::HeaderValue::from_static("bytes"));
    headers.insert(
        CONTENT_TYPE,
        http::HeaderValue::from_static("application/octet-stream"),
    );
    if let Ok(tag) = format!("\"{}\"", image_id_for(content, size)).parse() {
        headers.insert(ETAG, tag);
    }
    if range.is_some()
        && let Ok(text) = format!("bytes {}-{}/{size}", served.start, served.end - 1).parse()
    {
        headers.insert(CONTENT_RANGE, text);
        *answer.status_mut() = StatusCode::PARTIAL_CONTENT;
    }
    answer
}

/// Extracts the data and its size from a request path.
fn parse_path(path: &str) -> Option<(ImageData, u64)> {
    let id = path.strip_prefix("/v2/images/")?.strip_suffix("/file")?;
    let (key, rest) = id.split_once('-')?;
    let (kind, size) = rest.split_once('-')?;
    let data = ImageData {
        key: u64::from_str_radix(key, 16).ok()?,
        kind: DataKind::from_str(kind, false).ok()?,
    };
    Some((data, size.parse().ok()?))
}

/// Parses a `Range` header with a single satisfiable range. Returns `None` for anything else, and the whole file is
/// then served.
fn parse_range(text: &str, size: u64) -> Option<std::ops::Range<u64>> {
    let (first, last) = text.strip_prefix("bytes=")?.split_once('-')?;
    let range = match (first, last) {
        ("", last) => size.saturating_sub(last.parse().ok()?)..size,
        (first, "") => first.parse().ok()?..size,
        (first, last) => first.parse().ok()?..last.parse::<u64>().ok()?.saturating_add(1).min(size),
    };
    (range.start < range.end).then_some(range)
}

/// Counts the distinct image bytes that `reads` cover. An ideal cache that starts empty would read exactly this much
/// from the store.
pub(crate) fn distinct_bytes(mut reads: Vec<(u32, u64, u64)>) -> u64 {
    reads.sort_unstable();
    let mut sum = 0;
    let mut image = u32::MAX;
    let mut end = 0;
    for (of, offset, length) in reads {
        if of != image {
            (image, end) = (of, 0);
        }
        let reached = offset + length;
        sum += reached.saturating_sub(offset.max(end));
        end = end.max(reached);
    }
    sum
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distinct_byte_count_ignores_overlapping_reads() {
        assert_eq!(distinct_bytes(Vec::new()), 0);
        let reads = vec![
            (1, 0, 10),
            (0, 5, 10),
            (0, 0, 10),
            (0, 0, 3),
            (0, 20, 1),
            (1, 0, 10),
        ];
        assert_eq!(distinct_bytes(reads), 15 + 1 + 10);
    }

    #[test]
    fn range_headers_are_parsed() {
        assert_eq!(parse_range("bytes=2-5", 10), Some(2..6));
        assert_eq!(parse_range("bytes=2-50", 10), Some(2..10));
        assert_eq!(parse_range("bytes=2-", 10), Some(2..10));
        assert_eq!(parse_range("bytes=-3", 10), Some(7..10));
        assert_eq!(parse_range("bytes=10-", 10), None);
        assert_eq!(parse_range("chunks=1-2", 10), None);
    }
}
