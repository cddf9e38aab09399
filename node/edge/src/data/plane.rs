//! The state that an edge needs to fetch, cache and proxy data. It makes no authorization decisions.

use std::{net::IpAddr, sync::Arc, time::Duration};

use glimpse_cache::Cache;
use glimpse_config::LiveConfig;
use glimpse_host::metrics::Metrics;
use glimpse_http::slots::Slots;
use glimpse_protocol::batch::Encoder;
use http::HeaderMap;

use super::{ImageTable, boots::BootRecorder, site::Site};
use crate::{caller::Caller, documents::Documents, grants::AuthorizationCache, upstream::Upstream};

/// The part of an edge's state that all its modules share.
pub(crate) struct EdgePlane {
    /// A reference into the configuration keeps the old values after a reload, so loops must read it in each round.
    pub(crate) config: LiveConfig,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) cache: Arc<Cache>,
    pub(crate) upstream: Upstream,
    pub(crate) site: Option<Site>,
    pub(crate) authorizations: AuthorizationCache,
    pub(crate) images: ImageTable,
    pub(crate) boots: BootRecorder,
    pub(crate) documents: Documents,
    pub(crate) downloads: Arc<Slots>,
    pub(crate) encoder: Encoder,
}

impl EdgePlane {
    /// Identifies the client that sent `headers` from `address`.
    pub(crate) fn identify_caller(&self, headers: &HeaderMap, address: IpAddr) -> Arc<Caller> {
        Caller::from_headers(&self.authorizations.salt, headers, address)
    }

    /// Returns the maximum lifetime of a cached authorization.
    pub(crate) fn max_authorization_age(&self) -> Duration {
        let config = &self.config.edge;
        config.offline_grace.max(config.right_ttl)
    }
}
