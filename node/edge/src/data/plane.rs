//! The state that an edge needs to fetch, cache and proxy data. It makes no authorization decisions.

use std::{net::IpAddr, sync::Arc, time::Duration};

use glimpse_base::metrics::Metrics;
use glimpse_cache::Cache;
use glimpse_config::LiveConfig;
use glimpse_http::{metrics::TransferMetrics, slots::Slots};
use glimpse_protocol::batch::Encoder;
use http::HeaderMap;

use super::{Image, ImageFiles, ImageTable, Peers, boots::BootRecorder, sharing::Sharing};
use crate::{
    caller::Caller, documents::Documents, grants::AuthorizationCache, metrics::EdgeMetrics,
    upstream::Upstream,
};

/// The part of an edge's state that all its modules share.
pub struct EdgePlane {
    /// A reference into the configuration keeps the old values after a reload, so loops must read it in each round.
    pub config: LiveConfig,
    pub(crate) metrics: Arc<EdgeMetrics>,
    pub(crate) transfer_metrics: Arc<TransferMetrics>,
    /// Everything that `/metrics` exports, including the groups that an edge shares with nodes.
    pub all_metrics: Arc<Metrics>,
    pub(crate) cache: Arc<Cache>,
    /// The other files on this host that have chunks.
    pub files: ImageFiles,
    /// The Image API behind this edge.
    pub upstream: Upstream,
    pub(crate) peers: Peers,
    pub(crate) sharing: Sharing,
    /// The upstream's recent decisions on who may download what.
    pub authorizations: AuthorizationCache,
    /// The images that this edge knows.
    pub images: ImageTable,
    pub(crate) boots: BootRecorder,
    pub(crate) documents: Documents,
    pub(crate) downloads: Arc<Slots>,
    pub(crate) encoder: Encoder,
}

impl EdgePlane {
    /// Identifies the client that sent `headers` from `address`.
    pub fn identify_caller(&self, headers: &HeaderMap, address: IpAddr) -> Arc<Caller> {
        Caller::from_headers(&self.authorizations.salt, headers, address)
    }

    /// Returns how many bytes have come from the upstream and from other edges.
    pub fn received_bytes(&self) -> u64 {
        self.metrics.edge_link.get() + self.metrics.edge_from_site.get()
    }

    /// Frees the page cache of an image's cached chunks that the caller has finished with. Blocks.
    pub fn drop_cached_pages(&self, image: &Image, indexes: impl IntoIterator<Item = u32>) {
        let indexes = indexes.into_iter();
        self.cache
            .drop_pages(indexes.filter_map(|index| image.chunk_digest(index)));
    }

    /// Returns true if this edge is a member of a site.
    pub fn is_in_site(&self) -> bool {
        self.peers.is_site()
    }

    /// Returns the maximum lifetime of a cached authorization.
    pub(crate) fn max_authorization_age(&self) -> Duration {
        let config = &self.config.edge;
        config.offline_grace.max(config.authorization_ttl)
    }
}
