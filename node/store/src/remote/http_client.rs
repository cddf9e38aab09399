//! The HTTP client for object stores. Requests can be resent, a server that stops responding causes a timeout, and
//! errors contain neither URLs nor text from the server.

use std::{error::Error, pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::StreamExt as _;
use glimpse_base::{
    http_client::{self, Proxies},
    tls::Trust,
};
use http::{Method, StatusCode, request::Parts};
use parking_lot::Mutex;
use reqwest::{Body, Client, Proxy, Response};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::{
    sync::Notify,
    time::{Instant, sleep, sleep_until, timeout},
};

use super::{Settings, body::RequestBody};
use crate::{Result, StoreError, key::percent_encode_name};

/// Maximum size in bytes of a response body that is not image data. A page of 10,000 names fits several times over.
const MAX_DOCUMENT_BYTES: usize = 16 << 20;

/// Total time allowed for reading a response body that is not image data, as a multiple of the store's timeout. It is
/// long because S3 keeps sending whitespace while it assembles a multipart upload.
const DOCUMENT_TIMEOUT_FACTOR: u32 = 10;

/// How long an idle connection is kept. It is short enough that the client closes it before the server does.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// A request without credentials, which can be sent more than once.
#[derive(Clone)]
pub(crate) struct Request {
    method: Method,
    /// Path and query, relative to the driver's base URL.
    target: String,
    headers: Vec<(&'static str, String)>,
    body: Option<RequestBody>,
    /// How long to wait for the response, as a multiple of the timeout.
    timeout_factor: u32,
}

impl Request {
    /// Creates a request whose path consists of `names`, each percent-encoded.
    pub(crate) fn new<'a>(method: Method, names: impl IntoIterator<Item = &'a str>) -> Self {
        let names = names
            .into_iter()
            .map(|name| format!("/{}", percent_encode_name(name)));
        Self {
            method,
            target: names.collect(),
            headers: Vec::new(),
            body: None,
            timeout_factor: 1,
        }
    }

    pub(crate) fn is_head(&self) -> bool {
        self.method == Method::HEAD
    }

    pub(crate) fn query(mut self, name: &str, value: &str) -> Self {
        let separator = if self.target.contains('?') { '&' } else { '?' };
        self.target += &format!("{separator}{name}={}", percent_encode_name(value));
        self
    }

    /// Adds a query parameter, unless its value is empty.
    pub(crate) fn query_if_nonempty(self, name: &str, value: &str) -> Self {
        match value {
            "" => self,
            value => self.query(name, value),
        }
    }

    pub(crate) fn header(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.headers.push((name, value.into()));
        self
    }

    pub(crate) fn body(self, blocks: Vec<Bytes>) -> Self {
        self.with_body(RequestBody::complete(blocks))
    }

    pub(super) fn with_body(self, body: RequestBody) -> Self {
        let body = (body.length() > 0).then_some(body);
        Self { body, ..self }
    }

    pub(crate) fn json(self, body: &Value) -> Self {
        self.header("content-type", "application/json")
            .body(vec![body.to_string().into()])
    }

    /// Extends the timeout for a request that makes the server process `parts` parts before it responds.
    pub(crate) fn scale_timeout_by_part_count(mut self, parts: usize) -> Self {
        self.timeout_factor = u32::try_from(1 + parts / 100).unwrap_or(u32::MAX);
        self
    }

    /// Builds the method, URI and headers for sending this request to `base`.
    pub(crate) fn build_http_request_head(&self, base: &str) -> Result<Parts> {
        let mut head = http::Request::builder().method(&self.method);
        for (name, value) in &self.headers {
            head = head.header(*name, value.as_bytes());
        }
        if matches!(self.method, Method::PUT | Method::POST) {
            let length = self.body.as_ref().map_or(0, RequestBody::length);
            head = head.header("content-length", length);
        }
        let head = head.uri(format!("{base}{}", self.target)).body(());
        let bad = |_| {
            StoreError::unavailable("its address or credentials are not valid in an HTTP request")
        };
        Ok(head.map_err(bad)?.into_parts().0)
    }
}

/// The HTTP client and connection pool of one store.
#[derive(Debug)]
pub(crate) struct HttpClient {
    client: Client,
    pub(crate) timeout: Duration,
    /// The time until which the server has asked for no requests, through `Retry-After`.
    not_before: Mutex<Instant>,
}

impl HttpClient {
    /// Creates the client and loads the trusted certificates, without connecting. Blocks.
    pub(crate) fn new(settings: &Settings) -> Result<Self> {
        let trust = Trust::new(settings.ca_file.as_deref(), settings.insecure);
        // Leave the cause out of the error, because it contains a file path, which users must not see.
        let tls = glimpse_base::tls::client_config_or_plain(trust, None).map_err(|_| {
            StoreError::unavailable("no certificates could be loaded from its CA file")
        })?;
        let mut builder = http_client::builder(tls, Proxies::Explicit)
            .retry(reqwest::retry::never())
            .pool_idle_timeout(IDLE_TIMEOUT);
        if !settings.proxy.is_empty() {
            let proxy = Proxy::all(settings.proxy.reveal());
            let proxy = proxy
                .map_err(|_| StoreError::unavailable("its proxy setting is not a valid URL"))?;
            builder = builder.proxy(proxy);
        }
        Ok(Self {
            client: builder.build().map_err(transport_error)?,
            timeout: settings.timeout,
            not_before: Mutex::new(Instant::now()),
        })
    }

    /// Sends the body of `request` with the URI and authenticated headers in `head`. Returns `Ok` for any HTTP status.
    pub(crate) async fn send(&self, head: Parts, request: &Request) -> Result<Response> {
        let not_before = *self.not_before.lock();
        if not_before > Instant::now() {
            sleep_until(not_before).await;
        }
        let progress = Arc::new(Notify::new());
        let mut sending = self.client.request(head.method, head.uri.to_string());
        if let Some(body) = &request.body {
            let progress = Arc::clone(&progress);
            let pieces = body.stream().inspect(move |_| progress.notify_one());
            sending = sending.body(Body::wrap_stream(pieces));
        }
        let mut sending = pin!(sending.headers(head.headers).send());
        let limit = self.timeout.saturating_mul(request.timeout_factor);
        let response = loop {
            tokio::select! {
                response = &mut sending => break response.map_err(transport_error)?,
                () = progress.notified() => {}
                () = sleep(limit) => return Err(StoreError::silent(limit)),
            }
        };
        self.apply_retry_after(&response);
        Ok(response)
    }

    /// Delays all requests to the store as `Retry-After` asks (RFC 9110 10.2.3). The delay is at most half the timeout,
    /// which leaves time for a response.
    fn apply_retry_after(&self, response: &Response) {
        let seconds = header(response, "retry-after").and_then(|value| value.parse().ok());
        if let (429 | 498 | 503, Some(seconds)) = (response.status().as_u16(), seconds) {
            let pause = Duration::from_secs(seconds).min(self.timeout / 2);
            *self.not_before.lock() = Instant::now() + pause;
        }
    }

    pub(crate) async fn read_json<T: DeserializeOwned>(&self, response: Response) -> Result<T> {
        let body = self.read_limited_body(response).await?;
        serde_json::from_slice(&body).map_err(|_| malformed_response_error())
    }

    /// Reads a whole response body that is not image data, within size and time limits.
    pub(crate) async fn read_limited_body(&self, mut response: Response) -> Result<Vec<u8>> {
        let mut body = Vec::new();
        let began = Instant::now();
        loop {
            let piece = timeout(self.timeout, response.chunk()).await;
            let piece = piece.map_err(|_| StoreError::silent(self.timeout))?;
            match piece.map_err(transport_error)? {
                Some(piece) => body.extend_from_slice(&piece),
                None => return Ok(body),
            }
            if body.len() > MAX_DOCUMENT_BYTES
                || began.elapsed() / DOCUMENT_TIMEOUT_FACTOR > self.timeout
            {
                return Err(StoreError::unavailable(
                    "the response is too large or too slow",
                ));
            }
        }
    }
}

/// Maps an unsuccessful HTTP status to a store error. `reason` replaces the standard reason phrase.
pub(crate) fn error_for_status(status: StatusCode, reason: Option<&str>) -> StoreError {
    let reason = reason.or(status.canonical_reason()).unwrap_or_default();
    let text = format!("the server returned {} {reason}", status.as_u16());
    match status.as_u16() {
        401 | 403 | 405 => StoreError::Denied(text),
        404 => StoreError::NotFound,
        412 => StoreError::Exists,
        413 | 507 => StoreError::Full,
        416 => StoreError::Damaged("it ends before the start of the requested range".to_owned()),
        501 => StoreError::Unsupported("the server does not implement the request"),
        status => StoreError::unexpected_status(status, text),
    }
}

/// Converts a failed or interrupted request to a store error. Uses only the root cause, which contains no URL.
pub(crate) fn transport_error(error: reqwest::Error) -> StoreError {
    let error = error.without_url();
    let causes = std::iter::successors(Some(&error as &dyn Error), |error| (*error).source());
    StoreError::unavailable(
        causes
            .last()
            .map(glimpse_base::tls::describe_error)
            .unwrap_or_default(),
    )
}

/// Returns the error for a malformed response. It omits the parser's error, which could quote the response.
pub(crate) fn malformed_response_error() -> StoreError {
    StoreError::unavailable("the response is malformed")
}

pub(crate) fn header<'a>(response: &'a Response, name: &str) -> Option<&'a str> {
    response.headers().get(name)?.to_str().ok()
}

/// Returns the `Content-Length` header, which also works for a HEAD response.
pub(crate) fn content_length(response: &Response) -> Option<u64> {
    header(response, "content-length")?.parse().ok()
}

/// Returns the ETag without any surrounding quotes. Swift quotes the ETags of only some objects.
pub(crate) fn etag(response: &Response) -> Option<&str> {
    Some(header(response, "etag")?.trim_matches('"'))
}

/// Returns the ETag of a response that must have one.
pub(crate) fn required_etag(response: &Response) -> Result<String> {
    Ok(etag(response)
        .ok_or_else(malformed_response_error)?
        .to_owned())
}

/// Returns the host, port and path of an endpoint URL, as they appear in locations.
pub(crate) fn without_scheme(endpoint: &str) -> &str {
    let rest = endpoint
        .split_once("://")
        .map_or(endpoint, |(_, rest)| rest);
    rest.trim_end_matches('/')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_value_that_is_not_ascii_is_sent_unchanged() {
        let request = Request::new(Method::GET, ["auth"]).header("x-auth-key", "pässword");
        let head = request.build_http_request_head("http://127.0.0.1").unwrap();
        assert_eq!(head.headers["x-auth-key"].as_bytes(), "pässword".as_bytes());
    }
}
