//! One address of the upstream, or one other edge, with its connection pools and its health.
//!
//! A broken link produces no error, so the edge continually probes with `GET /`. If neither the probe nor any other
//! request gets a response for `edge.health_timeout`, all requests that wait for this address are aborted and its
//! connections are dropped.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::{anyhow, bail};
use arc_swap::ArcSwap;
use axum::body::Body;
use bytes::Bytes;
use glimpse_base::trace::Span;
use glimpse_config::EdgeConfig;
use http::{
    HeaderValue, Method, Request, Response, StatusCode, Uri, header,
    uri::{Authority, Scheme},
};
use hyper_rustls::{FixedServerNameResolver, HttpsConnector, HttpsConnectorBuilder};
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::{TokioExecutor, TokioTimer},
};
use parking_lot::Mutex;
use rustls::{ClientConfig, pki_types::ServerName};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{Link, UpstreamBody, response_body::aborted_error};
use crate::{caller, error::EdgeError};

/// Maximum size in bytes of the response to `GET /` that is kept.
const MAX_PROBE_RESPONSE_BYTES: usize = 64 << 10;

/// Returns true for a status that means the upstream is down: 502 to 504 from a load balancer without backends, or 508
/// from an edge that is its own upstream.
pub(super) fn is_down_status(status: StatusCode) -> bool {
    matches!(status.as_u16(), 502..=504 | 508)
}

/// The HTTP/2 flow control window of a stream, in bytes. The connection's window is large enough for the windows of all
/// its streams.
const STREAM_WINDOW: u32 = 4 << 20;

/// An upload that advances by this many bytes between two progress checks proves that the server is alive and reading.
/// Fewer bytes might only have filled the socket buffer.
const MIN_PROGRESS_BYTES: u64 = 256 << 10;

/// Counts the bytes of a request body that have been sent. The response timeout does not expire while the body makes
/// progress.
#[derive(Clone, Default)]
pub(crate) struct UploadProgress(Arc<AtomicU64>);

impl UploadProgress {
    pub(crate) fn record(&self, bytes: usize) {
        self.0.fetch_add(bytes as u64, Ordering::Relaxed);
    }
}

/// Selects the connection pool for a request. With one shared HTTP/2 connection, clients that stop reading proxied
/// responses could stall all other requests, including health checks, and the edge would believe that it is offline.
#[derive(Clone, Copy)]
pub(crate) enum PoolKind<'a> {
    Health,
    Own,
    Proxied(&'a UploadProgress),
}

/// The error for a request that got no response.
pub(crate) struct SendError {
    pub(crate) cause: EdgeError,
    /// True if no connection was established, so no part of the request was sent.
    pub(super) unsent: bool,
}

/// A server to which the edge sends requests: one address of the upstream, or another edge.
pub(crate) struct Endpoint {
    /// The base URL, without a trailing slash.
    pub(crate) url: String,
    /// The path of the base URL, without a trailing slash.
    pub(crate) prefix: String,
    scheme: Scheme,
    authority: Authority,
    connector: HttpsConnector<HttpConnector>,
    http2_only: bool,
    health_timeout: Duration,
    pub(super) response_timeout: Duration,
    /// The rate limiter and byte counter for responses from the upstream. `None` for another edge.
    link: Option<Arc<Link>>,
    connections: ArcSwap<Connections>,
    /// The reason why the endpoint is down, or `None` if it is up.
    down_reason: Mutex<Option<String>>,
    last_response: Mutex<Instant>,
    /// When the last health check ended. The lock is held during a check.
    last_check: tokio::sync::Mutex<Option<Instant>>,
}

struct Connections {
    /// One HTTP client for each kind of request: health checks, the edge's own requests, and proxied requests.
    clients: [Client<HttpsConnector<HttpConnector>, Body>; 3],
    aborted: CancellationToken,
}

impl Connections {
    fn new(connector: &HttpsConnector<HttpConnector>, http2_only: bool) -> Arc<Self> {
        let client = || {
            Client::builder(TokioExecutor::new())
                .timer(TokioTimer::new())
                .pool_timer(TokioTimer::new())
                .http2_only(http2_only)
                .http2_initial_stream_window_size(STREAM_WINDOW)
                .http2_initial_connection_window_size(u32::MAX >> 1)
                .build(connector.clone())
        };
        Arc::new(Self {
            clients: [client(), client(), client()],
            aborted: CancellationToken::new(),
        })
    }
}

impl Endpoint {
    /// Creates an endpoint for one address of the upstream.
    pub(super) fn for_upstream(
        url: &str,
        tls: ClientConfig,
        config: &EdgeConfig,
        link: &Arc<Link>,
    ) -> anyhow::Result<Arc<Self>> {
        Self::new(url, None, tls, config, Some(link))
    }

    /// Creates an endpoint for another edge, which must prove the name `tls_name`.
    pub(crate) fn for_peer(
        url: &str,
        tls_name: &str,
        tls: ClientConfig,
        config: &EdgeConfig,
    ) -> anyhow::Result<Arc<Self>> {
        Self::new(url, Some(tls_name), tls, config, None)
    }

    fn new(
        url: &str,
        tls_name: Option<&str>,
        tls: ClientConfig,
        config: &EdgeConfig,
        link: Option<&Arc<Link>>,
    ) -> anyhow::Result<Arc<Self>> {
        let uri = Uri::try_from(url).map_err(|cause| anyhow!("{url}: {cause}"))?;
        let (Some(scheme), Some(authority)) = (uri.scheme(), uri.authority()) else {
            bail!("{url} has no host");
        };
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(config.health_timeout));
        let http2_only = config.http2_only && link.is_some();
        let mut connector = HttpsConnectorBuilder::new()
            .with_tls_config(tls)
            .https_or_http();
        if let Some(name) = tls_name {
            let name = ServerName::try_from(name.to_owned())?;
            connector = connector.with_server_name_resolver(FixedServerNameResolver::new(name));
        }
        let connector = connector.enable_all_versions().wrap_connector(tcp);
        Ok(Arc::new(Self {
            url: url.trim_end_matches('/').to_owned(),
            prefix: uri.path().trim_end_matches('/').to_owned(),
            scheme: scheme.clone(),
            authority: authority.clone(),
            connections: ArcSwap::new(Connections::new(&connector, http2_only)),
            connector,
            http2_only,
            health_timeout: config.health_timeout,
            response_timeout: config.response_timeout,
            link: link.cloned(),
            down_reason: Mutex::default(),
            last_response: Mutex::new(Instant::now()),
            last_check: tokio::sync::Mutex::default(),
        }))
    }

    /// Returns true unless the endpoint is known to be down.
    pub(crate) fn is_up(&self) -> bool {
        self.down_reason.lock().is_none()
    }

    /// Returns the reason why the endpoint is down, or `None` if it is up.
    pub(crate) fn down_reason(&self) -> Option<String> {
        self.down_reason.lock().clone()
    }

    /// Returns true if the endpoint is down because one side has rejected the other's certificate. The HTTP client
    /// passes rustls's errors on only as text.
    pub(crate) fn has_failed_tls(&self) -> bool {
        let is_tls = |cause: &str| cause.contains("certificate") || cause.contains("alert: ");
        self.down_reason.lock().as_deref().is_some_and(is_tls)
    }

    /// Treats the endpoint as up until a health check fails.
    pub(crate) fn assume_up(&self) {
        self.set_down_reason(None);
    }

    /// Awaits `exchange` with this endpoint, and checks the endpoint's health whenever it has been silent for
    /// `interval` meanwhile. Without regular checks, nothing else would abort a request to an endpoint that is down.
    pub(crate) async fn await_with_health_checks<T>(
        self: &Arc<Self>,
        interval: Duration,
        exchange: impl Future<Output = T>,
    ) -> T {
        let mut exchange = pin!(exchange);
        loop {
            let check = async {
                sleep(interval).await;
                let silence = self.last_response.lock().elapsed();
                if silence >= interval {
                    // Boxed, because few exchanges get this far and the future is large.
                    Box::pin(self.check_health(None)).await;
                }
            };
            tokio::select! {
                biased;
                result = &mut exchange => return result,
                () = check => {}
            }
        }
    }

    pub(super) fn update_last_response_time(&self) {
        *self.last_response.lock() = Instant::now();
    }

    /// Sends a request to this endpoint. The request's path is appended to the base URL.
    pub(crate) async fn send(
        self: &Arc<Self>,
        mut request: Request<Body>,
        pool: PoolKind<'_>,
    ) -> Result<Response<UpstreamBody>, SendError> {
        let sent = |cause| SendError {
            cause,
            unsent: false,
        };
        let mut span = match self.link {
            Some(_) => Span::upstream_client(&mut request),
            None => Span::peer_client(&mut request),
        };
        span.set_text("server.address", self.authority.host());
        *request.uri_mut() = self
            .absolute_uri(request.uri())
            .map_err(|error| sent(EdgeError::unreachable(&error)))?;

        let connections = self.connections.load_full();
        let [health, own, proxied] = &connections.clients;
        let (client, progress) = match pool {
            PoolKind::Health => (health, None),
            PoolKind::Own => (own, None),
            PoolKind::Proxied(progress) => (proxied, Some(progress)),
        };

        let silence = async {
            let mut last_progress = Instant::now();
            while last_progress.elapsed() < self.response_timeout {
                sleep(self.response_timeout.min(self.health_timeout) / 4).await;
                let bytes = progress.map_or(0, |progress| progress.0.swap(0, Ordering::Relaxed));
                if bytes > 0 {
                    last_progress = Instant::now();
                }
                // Upload progress counts as a sign of life, because a server that is receiving an upload may have no
                // time for anything else.
                if bytes >= MIN_PROGRESS_BYTES {
                    self.update_last_response_time();
                }
            }
        };

        let response = tokio::select! {
            biased;
            result = client.request(request) => result.map_err(|error| SendError {
                cause: EdgeError::unreachable(&error),
                unsent: error.is_connect(),
            })?,
            () = connections.aborted.cancelled() => return Err(sent(aborted_error())),
            () = silence => return Err(sent(EdgeError::Timeout)),
        };

        span.set_status_code(response.status().as_u16());
        let endpoint = Arc::clone(self);
        let aborted = connections.aborted.clone();
        let is_probe = matches!(pool, PoolKind::Health);
        let link = if is_probe { None } else { self.link.clone() };
        Ok(response.map(|body| UpstreamBody::new(body, endpoint, link, aborted, span)))
    }

    /// Sends a request over the connections of the health checks, and returns the body if the status is 200.
    pub(crate) async fn fetch_body(
        self: &Arc<Self>,
        request: Request<Body>,
        max_bytes: usize,
    ) -> Option<Bytes> {
        let response = self.send(request, PoolKind::Health).await.ok()?;
        if response.status() != StatusCode::OK {
            return None;
        }
        response.into_body().read_all(max_bytes).await.ok()
    }

    fn absolute_uri(&self, uri: &Uri) -> Result<Uri, http::Error> {
        let base = Uri::builder()
            .scheme(self.scheme.clone())
            .authority(self.authority.clone());
        match uri.path_and_query() {
            Some(path) if self.prefix.is_empty() => base.path_and_query(path.clone()),
            Some(path) => base.path_and_query(format!("{}{path}", self.prefix)),
            None => base.path_and_query("/"),
        }
        .build()
    }

    pub(super) fn has_responded_since(&self, time: Instant) -> bool {
        *self.last_response.lock() >= time
    }

    /// Checks the endpoint's health and returns the probe's response. Returns `None` if the probe failed, or if a
    /// concurrent check finished first, in which case no probe is sent.
    pub(crate) async fn check_health(
        self: &Arc<Self>,
        via: Option<HeaderValue>,
    ) -> Option<Response<Bytes>> {
        let requested_at = Instant::now();
        let mut last_check = self.last_check.lock().await;
        if last_check.is_some_and(|ended| ended > requested_at) {
            return None;
        }

        let probe = async {
            // Retry once, because a pooled connection may just have been closed.
            match self.probe(via.clone()).await {
                Err(EdgeError::Unreachable(_)) => self.probe(via).await,
                result => result,
            }
        };
        let silence = self.last_response.lock().elapsed();
        let time_left = self.health_timeout - silence.min(self.health_timeout / 2);
        let result = timeout(time_left, probe)
            .await
            .unwrap_or(Err(EdgeError::Timeout));
        *last_check = Some(Instant::now());

        if result.is_ok() {
            self.update_last_response_time();
        }
        let is_silent = self.last_response.lock().elapsed() >= self.health_timeout;
        match &result {
            Ok(_) => self.set_down_reason(None),
            // The probe timed out, but other responses are arriving, so the link is only saturated.
            Err(EdgeError::Timeout) if !is_silent => {}
            Err(EdgeError::Unreachable(cause)) => self.set_down_reason(Some(cause.clone())),
            Err(EdgeError::UpstreamStatus(status)) => {
                self.set_down_reason(Some(format!("the health check returned {status}")))
            }
            Err(_) => self.set_down_reason(Some("the health check timed out".to_owned())),
        }

        if is_silent {
            let new = Connections::new(&self.connector, self.http2_only);
            self.connections.swap(new).aborted.cancel();
        }
        result.ok()
    }

    /// Sends `GET /`, and leaves the endpoint's health as it is.
    pub(crate) async fn probe(
        self: &Arc<Self>,
        via: Option<HeaderValue>,
    ) -> Result<Response<Bytes>, EdgeError> {
        let mut request = caller::anonymous_request(Method::GET, "/");
        request
            .headers_mut()
            .extend(via.map(|via| (header::VIA, via)));
        let response = self.send(request, PoolKind::Health).await;
        let (head, body) = response.map_err(|failed| failed.cause)?.into_parts();
        if is_down_status(head.status) {
            return Err(EdgeError::UpstreamStatus(head.status));
        }
        let body = body.read_all(MAX_PROBE_RESPONSE_BYTES).await;
        Ok(Response::from_parts(head, body.unwrap_or_default()))
    }

    fn set_down_reason(&self, cause: Option<String>) {
        let before = std::mem::replace(&mut *self.down_reason.lock(), cause.clone());
        match (before, cause) {
            (None, Some(cause)) => {
                tracing::warn!(url = self.url, cause, "an upstream or peer address is down")
            }
            (Some(_), None) => {
                tracing::info!(url = self.url, "an upstream or peer address is up again")
            }
            (None, None) | (Some(_), Some(_)) => {}
        }
    }
}
