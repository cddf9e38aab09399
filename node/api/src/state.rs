//! The state that the request handlers share.

use std::{
    ops::Deref,
    sync::{Arc, OnceLock},
    time::Instant,
};

use bytes::Bytes;
use glimpse_base::telemetry::{self, AccessLog};
use glimpse_data::services::Services;
use glimpse_derived::inherited_boots::InheritedBoots;
use http::HeaderMap;
use parking_lot::RwLock;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use crate::{
    concurrency::RetryLocks,
    create_rate::CreateRateLimiter,
    memory::MemoryBudget,
    openapi,
    request::forwarded::{Forwarded, header_text},
    schemas::Schemas,
    shares::Shares,
    transfer::chunks::edges::EdgeApiState,
};

/// The state of the request handlers: the node's `Services`, to which it dereferences, and the API's own.
pub struct ApiState {
    /// The components that the API shares with the workers.
    pub services: Arc<Services>,
    /// Limits the rate at which each project creates images.
    pub(crate) creates: CreateRateLimiter,
    /// Limits the memory held by JSON bodies that are still being received or sent (`limits.json_memory`).
    pub memory: Arc<MemoryBudget>,
    pub(crate) schemas: Schemas,
    openapi: OnceLock<Bytes>,
    /// State of the endpoints that edges use.
    pub(crate) edges: Arc<EdgeApiState>,
    /// The boot sets that images inherit.
    pub(crate) inherited_boots: InheritedBoots,
    /// Serializes the retries of conflicting image updates.
    pub(crate) retry_locks: RetryLocks,
    /// Limits how many pages of expensive image list queries are built at once.
    pub(crate) page_limiter: Arc<Semaphore>,
    pub(crate) shares: Shares,
    /// Until when users are served without checking whether the cluster awaits a confirmation. This saves a lookup for
    /// each request.
    pub(crate) serves_users_until: RwLock<Instant>,
    pub(crate) log: &'static AccessLog,
}

impl ApiState {
    /// Sets up the API from the configuration in `services`.
    pub fn new(services: Arc<Services>) -> Self {
        let config = &services.config;
        let memory = config.limits.json_memory;
        let per_project = if config.auth.enables_per_project_resource_limits() {
            memory / 2
        } else {
            memory
        };
        let pages = config.limits.concurrent_pages;
        Self {
            creates: CreateRateLimiter::default(),
            memory: MemoryBudget::with_project_limit(memory, per_project),
            openapi: OnceLock::new(),
            schemas: Schemas::new(&config.image_format),
            edges: Arc::new(EdgeApiState::new(config)),
            inherited_boots: InheritedBoots::default(),
            retry_locks: RetryLocks::new(),
            page_limiter: Arc::new(Semaphore::new(pages.min(Semaphore::MAX_PERMITS))),
            shares: Shares::new(config),
            serves_users_until: RwLock::new(Instant::now()),
            log: telemetry::access_log(),
            services,
        }
    }

    /// Returns the OpenAPI document. It is built on first use, because few nodes are ever asked for it.
    pub(crate) fn openapi_document(&self) -> Bytes {
        let build = || openapi::build_openapi_document(&self.config, &self.schemas);
        self.openapi.get_or_init(build).clone()
    }

    /// Returns the token to cancel at shutdown. Cancelling it ends streaming responses that would otherwise stay open.
    pub fn stopping(&self) -> CancellationToken {
        self.edges.stopping.clone()
    }

    /// Returns the base URL for absolute links, without a trailing slash. It is `api.public_endpoint` if set, and
    /// otherwise derived from the request headers. `framing` has already rejected an invalid `Host`.
    pub(crate) fn base_url(&self, headers: &HeaderMap) -> String {
        let api = &self.config.api;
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
        let config = &self.config;
        if self.cluster.is_none() {
            return self.base_url(headers);
        }
        let scheme = self.listener_scheme();
        let (host, port) = config.api.listen.rsplit_once(':').unwrap_or_default();
        let is_any = matches!(host, "0.0.0.0" | "[::]");
        let advertised = config.cluster.advertised().rsplit_once(':');
        let advertised = if is_any { advertised } else { None };
        let host = advertised.map_or(host, |(host, _)| host);
        format!("{scheme}://{host}:{port}")
    }

    fn listener_scheme(&self) -> &'static str {
        match self.config.api.tls.files() {
            Some(_) => "https",
            None => "http",
        }
    }
}

impl Deref for ApiState {
    type Target = Arc<Services>;

    fn deref(&self) -> &Self::Target {
        &self.services
    }
}
