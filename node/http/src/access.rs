//! Access logging. Each request produces one log line, written when the response completes, is interrupted, or is
//! abandoned because the client disconnected. `docs/reference/telemetry.md` lists the fields. The server span of a
//! sampled request has the same lifetime and the same facts, so it is kept here too.

use std::{
    net::IpAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::{Duration, Instant},
};

use axum::{body::Body, response::Response};
use bytes::Bytes;
use glimpse_base::{
    ImageId,
    telemetry::{Access, AccessLog},
    trace::{Span, TraceContext},
};
use glimpse_protocol::chunk_use::ChunkUse;
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode, header};
use http_body::{Body as _, Frame, SizeHint};

use crate::serve::Client;

/// A response body of up to this many bytes is sent with the headers, so its request is logged without waiting for it.
const MAX_INLINE_BODY_BYTES: u64 = 64 << 10;

/// The maximum number of addresses from `X-Forwarded-For` in a line.
const MAX_FORWARDED_ADDRESSES: usize = 4;

/// The access log entry of a request in progress. It is written on drop.
pub struct AccessLogEntry {
    log: &'static AccessLog,
    /// The request ID.
    pub id: HeaderValue,
    method: Method,
    started: Instant,
    /// The template of the matched route.
    pub route: &'static str,
    /// Whether the path starts with `/raw`, which the route leaves out.
    pub is_raw_view: bool,
    /// The client's connection. `None` in tests.
    pub client: Option<Client>,
    /// The caller, once authenticated.
    pub caller: Option<Arc<dyn Principal>>,
    /// The image ID in the request path, if any.
    pub image: Option<ImageId>,
    /// Cache hits and misses, if the request is a download.
    pub chunks: Option<Arc<ChunkUse>>,
    forwarded_for: Option<String>,
    status: u16,
    bytes: u64,
    /// How the response ended, or `None` if it has not ended.
    outcome: Option<&'static str>,
    span: Span,
}

impl AccessLogEntry {
    /// Starts the log line for a request that has just arrived.
    pub fn new(log: &'static AccessLog, method: Method, id: HeaderValue) -> Self {
        Self {
            log,
            id,
            method,
            started: Instant::now(),
            route: "unknown",
            is_raw_view: false,
            client: None,
            caller: None,
            image: None,
            chunks: None,
            forwarded_for: None,
            status: 0,
            bytes: 0,
            outcome: None,
            span: Span::default(),
        }
    }

    /// Records the addresses at the end of `X-Forwarded-For`. Each proxy appends one, so a client cannot displace them.
    pub fn record_forwarded_for(&mut self, request: &HeaderMap) {
        let values = request.get_all("x-forwarded-for").iter();
        let items = values.flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
        let mut addresses: Vec<String> = items
            .rev()
            .map_while(|item| {
                std::str::from_utf8(item)
                    .ok()?
                    .trim()
                    .parse::<IpAddr>()
                    .ok()
            })
            .take(MAX_FORWARDED_ADDRESSES)
            .map(|address| address.to_canonical().to_string())
            .collect();
        addresses.reverse();
        self.forwarded_for = (!addresses.is_empty()).then(|| addresses.join(","));
    }

    /// Starts the server span, if the request is sampled. Returns the context in which to handle the request.
    #[inline]
    pub fn start_span(&mut self, request: &Request<Body>) -> TraceContext {
        self.span = Span::api_server(request);
        self.span.context()
    }

    /// Returns the time since the request headers were read.
    pub fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    /// Records the response status and, unless the body is small or absent, wraps the body so that the entry is written
    /// when it ends.
    pub fn record_response(mut self, response: Response) -> Response {
        self.status = response.status().as_u16();
        let bodiless = self.method == Method::HEAD
            || matches!(
                response.status(),
                StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED
            );
        if bodiless || !(self.log.is_on() || self.span.is_sampled()) {
            self.outcome = Some("complete");
            return response;
        }
        match response.body().size_hint().exact() {
            Some(bytes) if bytes <= MAX_INLINE_BODY_BYTES && self.chunks.is_none() => {
                self.bytes = bytes;
                self.outcome = Some("complete");
                response
            }
            exact => {
                let length = exact.or_else(|| {
                    let declared = response.headers().get(header::CONTENT_LENGTH)?;
                    declared.to_str().ok()?.parse().ok()
                });
                response.map(|body| {
                    Body::new(LoggedBody {
                        body,
                        length,
                        entry: self,
                    })
                })
            }
        }
    }

    /// Returns how the response ended, or else why it did not.
    fn final_outcome(&self) -> &'static str {
        self.outcome
            .or(self.client.as_ref().map(Client::disconnect_reason))
            .unwrap_or("left")
    }

    /// Copies the facts of the finished request into its span.
    fn set_span_attributes(&mut self) {
        let outcome = self.final_outcome();
        let span = &mut self.span;
        // Words such as `unknown` and `proxied` are not route templates.
        if self.route.starts_with('/') {
            span.set_route(self.route);
        }
        if self.status != 0 {
            span.set_status_code(self.status);
        }
        span.set_number("http.response.body.size", self.bytes);
        span.set_text("request.id", self.id.to_str().unwrap_or_default());
        span.set_text("outcome", outcome);
        if let Some(client) = &self.client {
            span.set_text("client.address", client.address_text());
        }
        if let Some(project) = self.caller.as_ref().and_then(|caller| caller.project_id()) {
            span.set_text("project.id", project);
        }
        if let Some(image) = self.image {
            span.set_text("image.id", image);
        }
        if let Some((cache, _)) = self.chunks.as_deref().and_then(ChunkUse::worst_outcome) {
            span.set_text("cache", cache);
        }
        if outcome == "broken" {
            span.fail("the response was aborted");
        }
    }
}

impl Drop for AccessLogEntry {
    fn drop(&mut self) {
        if self.span.is_sampled() {
            self.set_span_attributes();
        }
        if !self.log.is_on() {
            return;
        }
        let access = Access {
            id: self.id.to_str().unwrap_or_default(),
            method: self.method.as_str(),
            route: self.route,
            status: self.status,
            bytes: self.bytes,
            duration: self.elapsed(),
            outcome: self.final_outcome(),
            client: self.client.as_ref().map(Client::address_text),
            project: self.caller.as_ref().and_then(|caller| caller.project_id()),
            image: self.image,
            cache: self.chunks.as_deref().and_then(ChunkUse::worst_outcome),
            trace: self.span.trace_id(),
        };
        let view = ("view", self.is_raw_view.then_some("raw"));
        if self.method.is_safe() {
            return self.log.write_with(&access, &[view]);
        }

        let fields = [
            view,
            (
                "user.id",
                self.caller.as_ref().and_then(|caller| caller.user_id()),
            ),
            ("client.forwarded_for", self.forwarded_for.as_deref()),
        ];
        self.log.write_with(&access, &fields);
    }
}

/// A response body that counts its bytes for the access log as the connection consumes them.
struct LoggedBody {
    body: Body,
    /// The connection drops the body once it has this many bytes, without asking for its end.
    length: Option<u64>,
    entry: AccessLogEntry,
}

impl http_body::Body for LoggedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let trace = self.entry.span.context();
        let frame = ready!(trace.sync_scope(|| Pin::new(&mut self.body).poll_frame(cx)));
        match &frame {
            Some(Ok(frame)) => {
                let count = frame.data_ref().map_or(0, Bytes::len);
                self.entry.bytes += count as u64;
                if self.body.is_end_stream() || self.length == Some(self.entry.bytes) {
                    self.entry.outcome = Some("complete");
                }
            }
            Some(Err(_)) => self.entry.outcome = Some("broken"),
            None => self.entry.outcome = Some("complete"),
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// An authenticated caller, as the log shows it.
pub trait Principal: Send + Sync {
    /// Returns the id of the user.
    fn user_id(&self) -> Option<&str>;
    /// Returns the id of the project.
    fn project_id(&self) -> Option<&str>;
    /// Returns the roles, separated by commas.
    fn roles(&self) -> String;
}

#[cfg(test)]
mod tests {
    use futures_util::stream;
    use http_body_util::BodyExt as _;

    use super::*;

    fn new_entry(log: &'static AccessLog, method: Method) -> AccessLogEntry {
        AccessLogEntry::new(log, method, HeaderValue::from_static("req-1"))
    }

    /// Extracts the status, byte count and outcome from a single log line.
    fn parse_logged(text: &str) -> (u64, u64, String) {
        let value: serde_json::Value = serde_json::from_str(text).unwrap();
        let number = |key: &str| value[key].as_u64().unwrap();
        let outcome = value["outcome"].as_str().unwrap().to_owned();
        (number("http.status"), number("http.bytes"), outcome)
    }

    fn streamed_response(end: Result<&'static str, std::io::Error>) -> Response {
        let pieces = [Ok("12345"), Ok("678"), end];
        Response::new(Body::from_stream(stream::iter(pieces)))
    }

    #[tokio::test]
    async fn streamed_body_is_logged_with_final_length() {
        let (log, text) = AccessLog::capturing(false);
        let mut response = new_entry(log, Method::GET).record_response(streamed_response(Ok("9")));
        for _ in 0..3 {
            response.body_mut().frame().await.unwrap().unwrap();
            assert_eq!(text(), "");
        }
        assert!(response.body_mut().frame().await.is_none());
        drop(response);
        assert_eq!(parse_logged(&text()), (200, 9, "complete".to_owned()));
    }

    #[tokio::test]
    async fn stream_is_complete_at_its_declared_length() {
        let (log, text) = AccessLog::capturing(false);
        let mut response = streamed_response(Ok("9"));
        response
            .headers_mut()
            .insert(header::CONTENT_LENGTH, HeaderValue::from_static("9"));
        let mut response = new_entry(log, Method::GET).record_response(response);
        for _ in 0..3 {
            response.body_mut().frame().await.unwrap().unwrap();
        }
        drop(response);
        assert_eq!(parse_logged(&text()), (200, 9, "complete".to_owned()));
    }

    #[tokio::test]
    async fn incomplete_bodies_log_their_outcome() {
        for frames in 1..=3 {
            let (log, text) = AccessLog::capturing(false);
            let lost = Err(std::io::Error::other("lost"));
            let mut response = new_entry(log, Method::GET).record_response(streamed_response(lost));
            for _ in 0..frames {
                let _ = response.body_mut().frame().await.unwrap();
            }
            drop(response);
            let (bytes, outcome) = [(5, "left"), (8, "left"), (8, "broken")][frames - 1];
            assert_eq!(parse_logged(&text()), (200, bytes, outcome.to_owned()));
        }
    }

    #[test]
    fn unanswered_request_is_logged_as_disconnect() {
        let (log, text) = AccessLog::capturing(false);
        drop(new_entry(log, Method::PUT));
        assert_eq!(parse_logged(&text()), (0, 0, "left".to_owned()));
    }

    struct Member;

    impl Principal for Member {
        fn user_id(&self) -> Option<&str> {
            None
        }

        fn project_id(&self) -> Option<&str> {
            Some("p-1")
        }

        fn roles(&self) -> String {
            "member".to_owned()
        }
    }

    #[tokio::test]
    async fn log_entry_includes_request_context() {
        let (log, text) = AccessLog::capturing(false);
        let mut line = new_entry(log, Method::GET);
        line.client = Some(crate::serve::client("[::ffff:192.0.2.7]:5"));
        line.caller = Some(Arc::new(Member));
        line.image = Some(ImageId([7; 16]));
        let large = Response::new(Body::from(vec![0; 100 << 10]));
        drop(line.record_response(large));
        let value: serde_json::Value = serde_json::from_str(&text()).unwrap();
        assert_eq!(value["client.address"], "192.0.2.7");
        assert_eq!(value["project.id"], "p-1");
        assert_eq!(value["image.id"], "07070707-0707-0707-0707-070707070707");
        assert_eq!(value["outcome"], "left");
    }

    #[test]
    fn small_responses_are_logged_immediately() {
        for (method, bytes) in [(Method::GET, 5), (Method::HEAD, 0)] {
            let (log, text) = AccessLog::capturing(false);
            let _response =
                new_entry(log, method).record_response(Response::new(Body::from("hello")));
            assert_eq!(parse_logged(&text()), (200, bytes, "complete".to_owned()));
        }
    }

    #[tokio::test]
    async fn download_logs_cache_outcome() {
        use glimpse_cache::Cause;
        for (causes, worst) in [
            (&[][..], "hit"),
            (&[Some(Cause::Check)], "check"),
            (&[Some(Cause::Hit)], "shared"),
            (&[Some(Cause::Shared), Some(Cause::Check)], "shared"),
            (&[Some(Cause::Absent), Some(Cause::Shared)], "absent"),
            (&[Some(Cause::Absent), Some(Cause::Evicted)], "evicted"),
            (&[Some(Cause::Stale), Some(Cause::Evicted)], "stale"),
            (&[Some(Cause::Absent), Some(Cause::Damaged)], "damaged"),
            (&[None, Some(Cause::Damaged)], "failed"),
        ] {
            let (log, text) = AccessLog::capturing(false);
            let chunks = Arc::new(ChunkUse::default());
            chunks.record_request();
            let mut line = new_entry(log, Method::GET);
            line.chunks = Some(Arc::clone(&chunks));
            let response = line.record_response(Response::new(Body::from("hello")));
            for cause in causes {
                chunks.record_miss();
                match cause {
                    Some(cause) => chunks.record_miss_cause(0, *cause, None),
                    None => chunks.record_failure(&glimpse_cache::Error::Damaged),
                }
            }
            response.into_body().collect().await.unwrap();
            let value: serde_json::Value = serde_json::from_str(&text()).unwrap();
            assert_eq!(value["cache"], worst);
            assert_eq!(value["cache.missed"], causes.len());
        }
    }

    #[test]
    fn abandoned_download_logs_cache_outcome() {
        let (log, text) = AccessLog::capturing(false);
        let chunks = Arc::new(ChunkUse::default());
        chunks.record_request();
        chunks.record_miss();
        let mut line = new_entry(log, Method::GET);
        line.chunks = Some(chunks);
        drop(line);
        let value: serde_json::Value = serde_json::from_str(&text()).unwrap();
        assert_eq!(value["cache"], "pending");
    }

    #[test]
    fn refused_download_logs_no_cache_outcome() {
        let (log, text) = AccessLog::capturing(false);
        let mut line = new_entry(log, Method::GET);
        line.chunks = Some(Arc::default());
        drop(line.record_response(Response::new(Body::from("no"))));
        let value: serde_json::Value = serde_json::from_str(&text()).unwrap();
        assert_eq!(value.get("cache"), None);
        assert_eq!(value.get("cache.missed"), None);
    }
}
