//! `[edge]`: this node stands before another Image API, and has no registry and no stores.

use std::{path::PathBuf, time::Duration};

use serde::{Deserialize, Serialize};

use crate::config::{ClusterTls, NbdConfig, NbdLimits, Window, values};

/// `[edge]`
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct EdgeConfig {
    /// The Image API endpoint that this node is an edge of; empty: none.
    pub upstream: String,
    /// More addresses of the same service, in the order in which they stand in.
    pub fallbacks: Vec<String>,
    /// Certificates to trust there; none: those of the system.
    #[serde(with = "values::optional_path")]
    pub ca_file: Option<PathBuf>,
    /// Speak HTTP/2 without asking; else only where TLS offers it.
    pub http2_only: bool,
    /// Origins that the upstream may send clients to.
    pub allowed_redirects: Vec<String>,
    /// So often each address, and each edge of the site, is asked whether it is there,
    #[serde(with = "values::duration")]
    pub health_interval: Duration,
    /// and one that says nothing at all for so long is not.
    #[serde(with = "values::duration")]
    pub health_timeout: Duration,
    /// An answer, or its next byte, is waited for so long.
    #[serde(with = "values::duration")]
    pub answer_timeout: Duration,
    /// The upstream's word that a caller may download an image holds for so long.
    #[serde(with = "values::duration")]
    pub right_ttl: Duration,
    /// And for so long while the link is cut; 0: no longer than otherwise.
    #[serde(with = "values::duration_or_zero")]
    pub offline_grace: Duration,
    /// Pairs of caller and image that are remembered.
    pub max_rights: usize,
    /// Images that are remembered.
    pub max_images: usize,
    /// What becomes of data whose hash is not proved yet.
    pub unverified: Unverified,
    /// An image whose data was not that of its hash is refused for so long, and twice as long each time.
    #[serde(with = "values::duration")]
    pub mismatch_pause: Duration,
    /// A Unix socket at which the API is served besides.
    #[serde(with = "values::optional_path")]
    pub socket: Option<PathBuf>,
    /// Its mode, and that of the sockets of NBD; none: for the node's user alone.
    #[serde(with = "values::file_mode")]
    pub socket_mode: Option<u32>,
    /// `[[edge.nbd]]`
    pub nbd: Vec<NbdConfig>,
    /// `[edge.nbd_limits]`
    pub nbd_limits: NbdLimits,
    /// `[edge.link]`
    pub link: LinkConfig,
    /// `[edge.site]`
    pub site: EdgeSiteConfig,
    /// `[edge.boot_sets]`
    pub boot_sets: BootSetsConfig,
}

/// `edge.unverified`
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Unverified {
    /// It is served and marked; the last chunk of a whole read waits for the proof.
    Serve,
    /// Nothing is served before the proof.
    Hold,
}

/// `[edge.link]`
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct LinkConfig {
    /// Bytes a second that come from the upstream at most; 0: no bound.
    #[serde(with = "values::size")]
    pub rate: u64,
    /// When that bound holds.
    pub rate_window: Window,
    /// When images may be fetched that nobody waits for.
    pub prefetch_window: Window,
    /// Chunks that are on their way at once at most.
    pub max_parallel: usize,
    /// Fewer are while one takes longer than this.
    #[serde(with = "values::duration")]
    pub target_delay: Duration,
    /// A running transfer waits so long for a link that fails.
    #[serde(with = "values::duration_or_zero")]
    pub patience: Duration,
}

/// `[edge.site]`
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct EdgeSiteConfig {
    /// Where the other edges of the site reach this one; empty: it is alone.
    pub listen: String,
    /// `host:port` of the site's edges; a name stands for all its addresses.
    pub peers: Vec<String>,
    /// What the certificates of all of them are for.
    pub name: String,
    /// This edge's certificate, and the site's authority.
    pub tls: ClusterTls,
}

/// `[edge.boot_sets]`
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct BootSetsConfig {
    /// What a client reads within so long from an image's first byte is a boot; 0: nothing is learned.
    #[serde(with = "values::duration_or_zero")]
    pub window: Duration,
    /// Boots that are watched at once.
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
