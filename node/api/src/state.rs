//! The state that the request handlers share.

use std::{ops::Deref, sync::Arc};

use glimpse_data::services::Services;
use http::HeaderMap;

use crate::{
    create_rate::CreateRateLimiter,
    memory::MemoryBudget,
    request::forwarded::{Forwarded, header_text},
};

/// The state of the request handlers: the node's `Services`, to which it dereferences, and the API's own limits.
// This struct is released and cannot gain fields. New state goes into `service::Api`, which holds it.
pub struct ApiState {
    /// The components that the API shares with the workers.
    pub services: Arc<Services>,
    /// Limits the rate at which each project creates images.
    pub creates: CreateRateLimiter,
    /// Limits the memory held by JSON bodies that are still being received or sent (`limits.json_memory`).
    pub memory: Arc<MemoryBudget>,
}

impl ApiState {
    /// Sets up the API's limits from the configuration in `services`.
    pub fn new(services: Arc<Services>) -> Self {
        let memory = services.config.limits.json_memory;
        let per_project = if services.config.auth.enables_per_project_resource_limits() {
            memory / 2
        } else {
            memory
        };
        Self {
            creates: CreateRateLimiter::default(),
            memory: MemoryBudget::with_project_limit(memory, per_project),
            services,
        }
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
        let host = advertised.filter(|_| is_any).map_or(host, |(host, _)| host);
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
