//! Defines [`Api`], which holds the state that is built once for all requests, such as the schema documents, and
//! computes the base URL of links. The `layers` module has the code that handles a request.

use std::sync::Arc;

use bytes::Bytes;
use glimpse_host::telemetry::{self, AccessLog};
use http::HeaderMap;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use crate::{
    concurrency::RetryLocks,
    openapi,
    request::forwarded::{Forwarded, header_text},
    schemas::Schemas,
    shares::Shares,
    state::ApiState,
    transfer::chunks::edges::EdgeApiState,
};

/// A node's Image API service.
pub struct Api {
    pub(crate) app: Arc<ApiState>,
    pub(crate) schemas: Schemas,
    pub(crate) openapi: Bytes,
    /// Serializes the retries of conflicting image updates.
    pub(crate) retry_locks: RetryLocks,
    /// Limits how many pages of expensive image list queries are built at once.
    pub(crate) page_limiter: Arc<Semaphore>,
    pub(crate) shares: Shares,
    /// State of the endpoints that edges use.
    pub(crate) edges: Arc<EdgeApiState>,
    pub(crate) log: &'static AccessLog,
}

impl Api {
    /// Creates the API service for a node.
    pub fn from_state(app: Arc<ApiState>) -> Self {
        let schemas = Schemas::new(&app.config.image_format);
        let pages = app.config.limits.concurrent_pages;
        Self {
            openapi: openapi::document(&app.config, &schemas),
            edges: Arc::new(EdgeApiState::new(&app.config)),
            shares: Shares::new(&app.config),
            app,
            schemas,
            retry_locks: RetryLocks::new(),
            page_limiter: Arc::new(Semaphore::new(pages.min(Semaphore::MAX_PERMITS))),
            log: telemetry::access_log(),
        }
    }

    /// Returns the token to cancel at shutdown. Cancelling it ends streaming responses that would otherwise stay open.
    pub fn stopping(&self) -> CancellationToken {
        self.edges.stopping.clone()
    }

    /// Returns the base URL for absolute links, without a trailing slash. It is `api.public_endpoint` if set, and
    /// otherwise derived from the request headers. `framing` has already rejected an invalid `Host`.
    pub(crate) fn base_url(&self, headers: &HeaderMap) -> String {
        let api = &self.app.config.api;
        if !api.public_endpoint.is_empty() {
            return api.public_endpoint.trim_end_matches('/').to_owned();
        }
        let forwarded = if api.enable_proxy_headers_parsing {
            Forwarded::from_headers(headers)
        } else {
            Forwarded::default()
        };
        let host = forwarded
            .host
            .or_else(|| header_text(headers, "host"))
            .unwrap_or(&api.listen);
        let scheme = forwarded.scheme.unwrap_or(self.listener_scheme());
        let prefix = forwarded.prefix.unwrap_or_default();
        format!("{scheme}://{host}{prefix}")
    }

    /// Returns the base URL of this particular node, bypassing any load balancer in front of the cluster.
    pub(crate) fn node_base_url(&self, headers: &HeaderMap) -> String {
        let config = &self.app.config;
        if self.app.cluster.is_none() {
            return self.base_url(headers);
        }
        let scheme = self.listener_scheme();
        let (host, port) = config.api.listen.rsplit_once(':').unwrap_or_default();
        let is_any = matches!(host, "0.0.0.0" | "[::]");
        let advertised = config.cluster.advertised().rsplit_once(':');
        let host = advertised.filter(|_| is_any).map_or(host, |(host, _)| host);
        format!("{scheme}://{host}:{port}")
    }

    fn listener_scheme(&self) -> &'static str {
        match self.app.config.api.tls.files() {
            Some(_) => "https",
            None => "http",
        }
    }
}
