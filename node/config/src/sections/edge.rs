//! `[edge]`: runs the node as a cache in front of another Image API. An edge has no registry and no stores.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use glimpse_base::{tls::Trust, values};
use rustls::ClientConfig;
use serde::{Deserialize, Serialize};

use super::cluster::is_valid_lifetime;
use crate::{ClusterTls, NbdConfig, NbdLimits, NovaConfig, Window};

glimpse_base::section! {
    /// The `[edge]` section of the configuration.
    pub struct EdgeConfig {
        /// URL of the upstream Image API, with any path prefix. Setting it makes this node an edge.
        pub upstream: String => common;
        /// Further URLs of the same upstream, in failover order.
        pub fallbacks: Vec<String>;
        /// Trusted CAs (PEM file). Empty uses the system's.
        pub ca_file: Option<PathBuf>, with "values::optional_path" => common;
        /// Use HTTP/2 with prior knowledge, not only when TLS negotiates it.
        pub http2_only: bool = false;
        /// Origins that the upstream may redirect to, such as `https://cdn.example.org`. Others give 502.
        pub allowed_redirects: Vec<String> => edge_reloads;
        /// How often each upstream address and a few peer edges are health-checked.
        pub health_interval: Duration = Duration::from_secs(2), with "values::duration";
        /// Silence after which an upstream address or peer is down. With all addresses down, the edge is offline.
        pub health_timeout: Duration = Duration::from_secs(5), with "values::duration";
        /// Timeout for a reachable upstream's response, and for each further byte.
        pub response_timeout: Duration = Duration::from_secs(120), with "values::duration";
        /// How long a download authorization is cached, which delays deletions, deactivations and token revocations. A
        /// Glimpse upstream reports image changes within a second.
        pub authorization_ttl: Duration = Duration::from_secs(30), with "values::duration" => common, edge_reloads;
        /// Lifetime of a cached authorization while the edge is offline. "0s" means `authorization_ttl`.
        pub offline_grace: Duration = Duration::from_secs(3600), with "values::duration_or_zero"
            => common, edge_reloads;
        /// Maximum cached authorizations, one per caller and image. Projects with the most lose their oldest first.
        pub max_authorizations: usize = 65_536;
        /// Maximum tracked images. The least recently used are evicted.
        pub max_images: usize = 4096;
        /// What is served of an image without a manifest until its hash is verified. "downloads": whole downloads,
        /// except for their last chunk. "serve": also ranges and NBD reads, which may be wrong. "hold": nothing.
        pub unverified: Unverified = Unverified::Downloads => edge_reloads;
        /// How long an image is refused after a hash mismatch, doubling each time.
        pub mismatch_backoff: Duration = Duration::from_secs(30), with "values::duration" => edge_reloads;
        /// Unix socket that also serves the API, without TLS.
        pub socket: Option<PathBuf>, with "values::optional_path";
        /// Octal mode of `socket` and the NBD sockets. Empty admits only the node's user.
        pub socket_mode: Option<u32> = Some(0o660), with "values::file_mode";
        /// Listeners that export images as read-only block devices. Anyone who can connect reads what the listener's
        /// login can. See docs/edge.md.
        pub nbd: Vec<NbdConfig> => list;
        /// Limits for each `[[edge.nbd]]` listener.
        pub nbd_limits: NbdLimits => table;
        /// Fill the image cache of this host's nova-compute. Setting `credentials`, `nova_config`, `instances_path` or
        /// a rule turns this on. See docs/nova.md.
        pub nova: NovaConfig => table;
        /// The network link to the upstream.
        pub link: LinkConfig => table;
        /// One cache shared by the edges of a site.
        pub site: EdgeSiteConfig => table;
        /// The chunks that machines read while booting, pinned within `cache.pinned_size`.
        pub boot_sets: BootSetsConfig => table;
        /// Compute hosts pass the chunks of Nova's images on to each other. It needs `[edge.nova]` and a Glimpse
        /// upstream, and is off if `edge.site.listen` is set. See docs/nova.md.
        pub sharing: SharingConfig => table;
    }
}

/// Whether an edge serves an image's data before it has verified the image's hash (`edge.unverified`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Unverified {
    /// Serve only whole downloads, marked as unverified. Their last chunk is held back until the hash is verified.
    Downloads,
    /// Also serve ranges, marked as unverified.
    Serve,
    /// Serve nothing until the hash is verified.
    Hold,
}

glimpse_base::section! {
    /// The `[edge.link]` section of the configuration.
    pub struct LinkConfig {
        /// Maximum bytes per second from the upstream. 0 means unlimited.
        pub rate: u64 = 0, with "values::size" => common, edge_reloads;
        /// When `rate` applies (cron, UTC), such as `* 7-18 * * MON-FRI`. Empty means always.
        pub rate_window: Window => edge_reloads;
        /// When `glimpse edge prefetch` may use the link (cron, UTC). Empty means always.
        pub prefetch_window: Window => edge_reloads;
        /// Maximum chunks in flight from the upstream.
        pub max_parallel: usize = 16;
        /// Fetch rebuilt images from a Glimpse upstream as block deltas against cached ones.
        pub delta: bool = true;
        /// Chunk latency above which concurrency is reduced, so that boot reads do not queue.
        pub target_delay: Duration = Duration::from_millis(400), with "values::duration" => edge_reloads;
        /// How long a running transfer waits for a failed link.
        pub retry_timeout: Duration = Duration::from_secs(30), with "values::duration_or_zero" => edge_reloads;
    }
}

glimpse_base::section! {
    /// The `[edge.site]` section of the configuration.
    pub struct EdgeSiteConfig {
        /// IP address and port for the site's other edges. If empty, the edge runs alone.
        pub listen: String;
        /// The site's edges, optionally including this one, as "host:port". A name stands for all its addresses.
        pub peers: Vec<String> => edge_reloads;
        /// DNS name in all the site's certificates.
        pub name: String = "edge.site".to_owned();
        /// Lifetime of self-issued certificates, if `tls.cert` is a CA from `glimpse edge up`. They are renewed
        /// halfway.
        pub certificate_lifetime: Duration = Duration::from_secs(90 * 24 * 3600), with "values::duration"
            => require(is_valid_lifetime, "must be from 2s to 3650d");
        /// Mutual TLS between edges. Any certificate holder can read the site's whole cache.
        pub tls: ClusterTls => table;
    }
}

glimpse_base::section! {
    /// The `[edge.sharing]` section of the configuration.
    pub struct SharingConfig {
        /// IP address and port for the other hosts, such as "0.0.0.0:9394". With 0.0.0.0 or [::] they connect to the
        /// address from which this host reaches the upstream. If empty, the host shares nothing.
        pub listen: String => require(is_empty_or_address, "must be an IP address and a port, such as \"0.0.0.0:9394\"");
        /// Only hosts with the same label share, for example those of one rack or one remote site.
        pub group: String => require(is_valid_label, "must be at most 63 letters, digits, dots, hyphens and underscores");
        /// Maximum bytes per second to other hosts. 0 means unlimited.
        pub rate: u64 = 256 << 20, with "values::size" => edge_reloads;
    }
}

#[expect(
    clippy::ptr_arg,
    reason = "`require` passes a reference to the key's value"
)]
fn is_empty_or_address(listen: &String) -> bool {
    listen.is_empty() || listen.parse::<SocketAddr>().is_ok()
}

#[expect(
    clippy::ptr_arg,
    reason = "`require` passes a reference to the key's value"
)]
fn is_valid_label(label: &String) -> bool {
    glimpse_protocol::sharing::is_valid_name(label)
}

glimpse_base::section! {
    /// The `[edge.boot_sets]` section of the configuration.
    pub struct BootSetsConfig {
        /// How long after reading an image's first byte a client's small ranges count as a boot. A client that
        /// keeps reading new data is recorded for up to five times as long. "0s" disables it.
        pub window: Duration = Duration::from_secs(120), with "values::duration_or_zero" => edge_reloads;
        /// Maximum boots recorded concurrently. One project gets at most half.
        pub max_boots: usize = 1024 => edge_reloads;
    }
}

impl EdgeConfig {
    /// Whether this node is an edge.
    pub fn is_on(&self) -> bool {
        !self.upstream.is_empty()
    }
}

/// Builds the TLS configuration that verifies the upstream's certificate.
pub fn upstream_tls_config(config: &EdgeConfig) -> Result<ClientConfig, String> {
    glimpse_base::tls::install_provider();
    let mut urls = config.fallbacks.iter().chain([&config.upstream]);
    let trust = match &config.ca_file {
        Some(path) => Trust::File(path),
        None if urls.any(|url| url.starts_with("https://")) => Trust::System,
        None => Trust::Nothing,
    };
    glimpse_base::tls::client_config(trust, None).map_err(|cause| cause.to_string())
}
