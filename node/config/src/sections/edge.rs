//! `[edge]`: runs the node as a cache in front of another Image API. An edge has no registry and no stores.

use std::{path::PathBuf, time::Duration};

use glimpse_host::values;
use glimpse_tls::Trust;
use rustls::ClientConfig;
use serde::{Deserialize, Serialize};

use crate::{ClusterTls, NbdConfig, NbdLimits, NovaConfig, Window};

/// The `[edge]` section of the configuration: how the node acts as an edge, a caching proxy for an upstream Image API.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct EdgeConfig {
    /// The URL of the upstream Image API. Empty means that the node is not an edge.
    pub upstream: String,
    /// Further URLs of the same upstream, in failover order.
    pub fallbacks: Vec<String>,
    /// PEM file of the CAs trusted for the upstream. `None` uses the system's CAs.
    #[serde(with = "values::optional_path")]
    pub ca_file: Option<PathBuf>,
    /// Use HTTP/2 with prior knowledge. Otherwise it is used only if negotiated through TLS.
    pub http2_only: bool,
    /// Origins that the upstream may redirect to.
    pub allowed_redirects: Vec<String>,
    /// How often this edge checks the health of each upstream address and of a few edges in `edge.site.peers`.
    #[serde(with = "values::duration")]
    pub health_interval: Duration,
    /// How long an upstream address or a peer edge may stay silent before it is considered down.
    #[serde(with = "values::duration")]
    pub health_timeout: Duration,
    /// Timeout for the upstream to start a response, and for any pause within the response.
    #[serde(with = "values::duration")]
    #[serde(rename = "response_timeout", alias = "answer_timeout")]
    pub answer_timeout: Duration,
    /// How long the edge caches the upstream's decision that a caller may download an image.
    #[serde(with = "values::duration")]
    #[serde(rename = "authorization_ttl", alias = "right_ttl")]
    pub right_ttl: Duration,
    /// How long a cached download authorization stays valid while the upstream is unreachable. 0 means no longer than
    /// `authorization_ttl`.
    #[serde(with = "values::duration_or_zero")]
    pub offline_grace: Duration,
    /// Maximum number of cached authorizations, each for one caller and one image.
    #[serde(rename = "max_authorizations", alias = "max_rights")]
    pub max_rights: usize,
    /// Maximum number of images that the edge keeps track of.
    pub max_images: usize,
    /// How to handle data whose hash has not been verified yet.
    pub unverified: Unverified,
    /// How long an image is refused after its data failed hash verification. The time doubles with each failure.
    #[serde(with = "values::duration")]
    #[serde(rename = "mismatch_backoff", alias = "mismatch_pause")]
    pub mismatch_pause: Duration,
    /// A Unix socket on which the API is also served.
    #[serde(with = "values::optional_path")]
    pub socket: Option<PathBuf>,
    /// The file mode of `socket` and of the NBD sockets. `None` restricts them to the node's user.
    #[serde(with = "values::file_mode")]
    pub socket_mode: Option<u32>,
    /// The `[[edge.nbd]]` sections of the configuration: the listeners that export images as network block devices.
    pub nbd: Vec<NbdConfig>,
    /// The `[edge.nbd_limits]` section of the configuration: limits on network block device (NBD) clients.
    pub nbd_limits: NbdLimits,
    /// The `[edge.nova]` section of the configuration: which images an edge puts into Nova's image cache.
    pub nova: NovaConfig,
    /// The `[edge.link]` section of the configuration: how an edge uses the network link to its upstream.
    pub link: LinkConfig,
    /// The `[edge.site]` section of the configuration: how the edges of one site reach each other.
    pub site: EdgeSiteConfig,
    /// The `[edge.boot_sets]` section of the configuration: how an edge learns which chunks machines read while
    /// booting.
    pub boot_sets: BootSetsConfig,
}

/// Whether an edge serves an image's data before it has verified the image's hash (`edge.unverified`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Unverified {
    /// Serve the data, marked as unverified. A full download's last chunk is held back until the hash is verified.
    Serve,
    /// Serve nothing until the hash is verified.
    Hold,
}

/// The `[edge.link]` section of the configuration: how an edge uses the network link to its upstream.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct LinkConfig {
    /// Rate limit for data from the upstream, in bytes per second. 0 means unlimited.
    #[serde(with = "values::size")]
    pub rate: u64,
    /// The periods, as a cron expression, during which the limit `rate` applies.
    pub rate_window: Window,
    /// When images may be prefetched.
    pub prefetch_window: Window,
    /// Maximum number of chunks in flight from the upstream.
    pub max_parallel: usize,
    /// Fetch a rebuilt image as block deltas against an older image in the cache.
    pub delta: bool,
    /// Target time for fetching one chunk from the upstream. While chunks take longer, fewer are fetched in parallel.
    #[serde(with = "values::duration")]
    pub target_delay: Duration,
    /// How long a running download waits for the upstream to become reachable again.
    #[serde(with = "values::duration_or_zero")]
    #[serde(rename = "retry_timeout", alias = "patience")]
    pub patience: Duration,
}

/// The `[edge.site]` section of the configuration: how the edges of one site reach each other.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct EdgeSiteConfig {
    /// The address at which the site's other edges reach this one. Empty means that the edge runs alone.
    pub listen: String,
    /// The site's edges, as `host:port`. A host name stands for all of its addresses.
    pub peers: Vec<String>,
    /// The DNS name in the certificates of all edges of the site.
    pub name: String,
    /// The lifetime of the TLS certificates that this edge issues to itself, if `tls.cert` is an intermediate CA.
    #[serde(with = "values::duration")]
    pub certificate_lifetime: Duration,
    /// This edge's certificate and key, and the site's CA.
    pub tls: ClusterTls,
}

/// The `[edge.boot_sets]` section of the configuration: how an edge learns which chunks machines read while booting.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct BootSetsConfig {
    /// After a client reads an image's first byte, its reads are recorded for this long to learn the image's boot set
    /// (the chunks that a machine reads while booting). 0 disables the recording.
    #[serde(with = "values::duration_or_zero")]
    pub window: Duration,
    /// Maximum number of booting clients whose reads are recorded at the same time. One project may use at most half.
    pub max_boots: usize,
}

impl EdgeConfig {
    /// Whether this node is an edge.
    pub fn is_on(&self) -> bool {
        !self.upstream.is_empty()
    }
}

impl Default for EdgeConfig {
    fn default() -> Self {
        Self {
            upstream: String::new(),
            fallbacks: Vec::new(),
            ca_file: None,
            http2_only: false,
            allowed_redirects: Vec::new(),
            health_interval: Duration::from_secs(2),
            health_timeout: Duration::from_secs(5),
            answer_timeout: Duration::from_secs(120),
            right_ttl: Duration::from_secs(30),
            offline_grace: Duration::from_secs(3600),
            max_rights: 65_536,
            max_images: 4096,
            unverified: Unverified::Serve,
            mismatch_pause: Duration::from_secs(30),
            socket: None,
            socket_mode: Some(0o660),
            nbd: Vec::new(),
            nbd_limits: NbdLimits::default(),
            nova: NovaConfig::default(),
            link: LinkConfig::default(),
            site: EdgeSiteConfig::default(),
            boot_sets: BootSetsConfig::default(),
        }
    }
}

impl Default for LinkConfig {
    fn default() -> Self {
        Self {
            rate: 0,
            rate_window: Window::default(),
            prefetch_window: Window::default(),
            max_parallel: 16,
            delta: true,
            target_delay: Duration::from_millis(400),
            patience: Duration::from_secs(30),
        }
    }
}

impl Default for EdgeSiteConfig {
    fn default() -> Self {
        Self {
            listen: String::new(),
            peers: Vec::new(),
            name: "edge.site".to_owned(),
            certificate_lifetime: Duration::from_secs(90 * 24 * 3600),
            tls: ClusterTls::default(),
        }
    }
}

impl Default for BootSetsConfig {
    fn default() -> Self {
        Self {
            window: Duration::from_secs(120),
            max_boots: 1024,
        }
    }
}

/// Builds the TLS configuration that verifies the upstream's certificate.
pub fn upstream_tls_config(config: &EdgeConfig) -> Result<ClientConfig, String> {
    glimpse_host::tls::use_ring();
    let mut urls = config.fallbacks.iter().chain([&config.upstream]);
    let trust = match &config.ca_file {
        Some(path) => Trust::File(path),
        None if urls.any(|url| url.starts_with("https://")) => Trust::System,
        None => Trust::Nothing,
    };
    glimpse_tls::client_config(trust, None).map_err(|cause| cause.to_string())
}
