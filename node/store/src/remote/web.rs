//! HTTP to an object store: requests that can be sent again, silence that has an end, and errors that hold neither a URL
//! nor anything that the server wrote.

use std::{convert::Infallible, error::Error, pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use glimpse_tls::Trust;
use http::{Method, StatusCode, request::Parts};
use parking_lot::Mutex;
use reqwest::{Body, Client, Proxy, Response, Url, redirect::Policy};
use tokio::{
    sync::Notify,
    time::{Instant, sleep, sleep_until, timeout},
};

use super::Settings;
use crate::{Result, StoreError, key::encode};

/// Bytes of an answer that is no image data at most: a page of 10,000 names fits several times.
const MOST_DOCUMENT: usize = 16 << 20;

/// Such an answer may take so many timeouts in all. S3 sends blanks while it joins parts.
const DOCUMENT_TIMEOUTS: u32 = 10;

/// Connections are closed after so long without a request, before servers do it.
const IDLE: Duration = Duration::from_secs(15);

/// What precedes the status in the text of a [`refusal`].
const ANSWERS: &str = "it answers ";

/// A request without its credentials.
#[derive(Clone)]
pub(crate) struct Request {
    method: Method,
    /// Path and query, below what the driver sends it to.
    target: String,
    headers: Vec<(&'static str, String)>,
    body: Vec<Bytes>,
    /// Timeouts that the server may be silent for.
    patience: u32,
}

impl Request {
    /// For the path that these names make up.
    pub(crate) fn new<'a>(method: Method, names: impl IntoIterator<Item = &'a str>) -> Self {
        let names = names.into_iter().map(|name| format!("/{}", encode(name)));
        Self {
            method,
            target: names.collect(),
            headers: Vec::new(),
            body: Vec::new(),
            patience: 1,
        }
    }

    pub(crate) fn is_head(&self) -> bool {
        self.method == Method::HEAD
    }

    pub(crate) fn query(mut self, name: &str, value: &str) -> Self {
        let before = if self.target.contains('?') { '&' } else { '?' };
        self.target += &format!("{before}{name}={}", encode(value));
        self
    }

    /// The same, but nothing for an empty value.
    pub(crate) fn filter(self, name: &str, value: &str) -> Self {
        match value {
            "" => self,
            value => self.query(name, value),
        }
    }

    pub(crate) fn header(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.headers.push((name, value.into()));
        self
    }

    pub(crate) fn body(self, body: Vec<Bytes>) -> Self {
        Self { body, ..self }
    }

    /// The server has to look at so many parts before it answers.
    pub(crate) fn over(self, parts: usize) -> Self {
        let patience = u32::try_from(1 + parts / 100).unwrap_or(u32::MAX);
        Self { patience, ..self }
    }

    /// Its head, on the way to `base`.
    pub(crate) fn head(&self, base: &str) -> Result<Parts> {
        let mut head = http::Request::builder().method(&self.method);
        for (name, value) in &self.headers {
            head = head.header(*name, value);
        }
        if matches!(self.method, Method::PUT | Method::POST) {
            let length: usize = self.body.iter().map(Bytes::len).sum();
            head = head.header("content-length", length);
        }
        let head = head.uri(format!("{base}{}", self.target)).body(());
        let bad = |_| StoreError::unavailable("its address or credentials do not fit into HTTP");
        Ok(head.map_err(bad)?.into_parts().0)
    }
}

/// The connections of one store.
#[derive(Debug)]
pub(crate) struct Web {
    client: Client,
    pub(crate) timeout: Duration,
    /// Until when the server has asked to be left alone.
    not_before: Mutex<Instant>,
}

impl Web {
    /// Reads the certificates that are trusted; connects to nothing. Blocks.
    pub(crate) fn new(settings: &Settings) -> Result<Self> {
        let trust = Trust::new(settings.ca_file.as_deref(), settings.insecure);
        // The cause is left out because it names a path.
        let tls = glimpse_tls::client_config_or_plain(trust, None)
            .map_err(|_| StoreError::unavailable("its file of certificates has none"))?;
        let mut builder = Client::builder()
            .no_proxy()
            // Credentials would go along.
            .redirect(Policy::none())
            .retry(reqwest::retry::never())
            .user_agent(concat!("glimpse/", env!("CARGO_PKG_VERSION")))
            .pool_idle_timeout(IDLE)
            .tls_backend_preconfigured(tls);
        if !settings.proxy.is_empty() {
            let proxy = Proxy::all(settings.proxy.reveal());
            let proxy = proxy.map_err(|_| StoreError::unavailable("its proxy is not a URL"))?;
            builder = builder.proxy(proxy);
        }
        Ok(Self {
            client: builder.build().map_err(failed)?,
            timeout: settings.timeout,
            not_before: Mutex::new(Instant::now()),
        })
    }

    /// The answer, whatever its status, to a request with this head, which has the credentials.
    pub(crate) async fn send(&self, head: Parts, request: &Request) -> Result<Response> {
        let not_before = *self.not_before.lock();
        if not_before > Instant::now() {
            sleep_until(not_before).await;
        }
        let progress = Arc::new(Notify::new());
        let mut sending = self.client.request(head.method, head.uri.to_string());
        if !request.body.is_empty() {
            let progress = Arc::clone(&progress);
            let pieces = stream::iter(request.body.clone()).inspect(move |_| progress.notify_one());
            sending = sending.body(Body::wrap_stream(pieces.map(Ok::<_, Infallible>)));
        }
        let mut sending = pin!(sending.headers(head.headers).send());
        let patience = self.timeout.saturating_mul(request.patience);
        let answer = loop {
            tokio::select! {
                answer = &mut sending => break answer.map_err(failed)?,
                () = progress.notified() => {}
                () = sleep(patience) => return Err(StoreError::silent(patience)),
            }
        };
        self.heed_retry_after(&answer);
        Ok(answer)
    }

    /// For all requests to the store (RFC 9110 10.2.3), as far as that leaves them time for an answer.
    fn heed_retry_after(&self, answer: &Response) {
        let seconds = header(answer, "retry-after").and_then(|value| value.parse().ok());
        if let (429 | 498 | 503, Some(seconds)) = (answer.status().as_u16(), seconds) {
            let pause = Duration::from_secs(seconds).min(self.timeout / 2);
            *self.not_before.lock() = Instant::now() + pause;
        }
    }

    /// All of a body that is no image data.
    pub(crate) async fn document(&self, mut answer: Response) -> Result<Vec<u8>> {
        let (mut all, began) = (Vec::new(), Instant::now());
        loop {
            let piece = timeout(self.timeout, answer.chunk()).await;
            let piece = piece.map_err(|_| StoreError::silent(self.timeout))?;
            match piece.map_err(failed)? {
                Some(piece) => all.extend_from_slice(&piece),
                None => return Ok(all),
            }
            if all.len() > MOST_DOCUMENT || began.elapsed() / DOCUMENT_TIMEOUTS > self.timeout {
                return Err(StoreError::unavailable("its answer does not end"));
            }
        }
    }
}

/// What a status without success means; `reason` is a word for it.
pub(crate) fn refusal(status: StatusCode, reason: Option<&str>) -> StoreError {
    let reason = reason.or(status.canonical_reason()).unwrap_or_default();
    let text = format!("{ANSWERS}{} {reason}", status.as_u16());
    match status.as_u16() {
        401 | 403 | 405 => StoreError::Denied(text),
        404 => StoreError::NotFound,
        412 => StoreError::Exists,
        413 | 507 => StoreError::Full,
        416 => StoreError::Damaged("it ends before the range begins".to_owned()),
        501 => StoreError::Unsupported("its server does not implement the request"),
        _ => StoreError::Unavailable(text),
    }
}

/// Whether [`refusal`] made this error from a status by which a server asks for fewer requests, such as S3's `SlowDown`.
pub(crate) fn is_throttled(error: &StoreError) -> bool {
    let StoreError::Unavailable(text) = error else {
        return false;
    };
    let status = text.strip_prefix(ANSWERS).and_then(|rest| rest.get(..3));
    matches!(status, Some("429" | "498" | "503"))
}

/// No answer, or one that broke off: by its first cause, which names no URL.
pub(crate) fn failed(error: reqwest::Error) -> StoreError {
    let error = error.without_url();
    let causes = std::iter::successors(Some(&error as &dyn Error), |error| (*error).source());
    StoreError::Unavailable(causes.last().map(ToString::to_string).unwrap_or_default())
}

/// An answer that is not what the protocol says. The parser's error could quote it.
pub(crate) fn unreadable() -> StoreError {
    StoreError::unavailable("its answer cannot be understood")
}

pub(crate) fn header<'a>(answer: &'a Response, name: &str) -> Option<&'a str> {
    answer.headers().get(name)?.to_str().ok()
}

/// `Content-Length`, of an answer to HEAD too.
pub(crate) fn length(answer: &Response) -> Option<u64> {
    header(answer, "content-length")?.parse().ok()
}

/// Without its quotes, which Swift sends for some objects only.
pub(crate) fn etag(answer: &Response) -> Option<&str> {
    Some(header(answer, "etag")?.trim_matches('"'))
}

/// Whether it is the URL of a server, with nothing in it that could be secret.
pub(crate) fn is_endpoint(text: &str) -> bool {
    (text.starts_with("http://") || text.starts_with("https://"))
        && !text.contains(['@', '?', '#', ' '])
        && Url::parse(text).is_ok()
}

/// Host, port and path of such a URL, as locations have them.
pub(crate) fn without_scheme(endpoint: &str) -> &str {
    let rest = endpoint
        .split_once("://")
        .map_or(endpoint, |(_, rest)| rest);
    rest.trim_end_matches('/')
}
