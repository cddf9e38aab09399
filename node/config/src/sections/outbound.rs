//! `[outbound]` and `[locations]`: settings for fetching image data from external URLs.

use std::time::Duration;

use glimpse_host::values::{self, Secret};
use serde::{Deserialize, Serialize};

/// `[locations]`: settings for image data that is added by URL.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct LocationsConfig {
    /// Read and hash the data that `POST /v2/images/{id}/locations` adds.
    pub do_secure_hash: bool,
    /// Number of retries when reading a location's data fails.
    pub http_retries: u32,
    /// Maximum number of concurrent tasks that add locations.
    pub concurrency: usize,
}

impl Default for LocationsConfig {
    fn default() -> Self {
        Self {
            do_secure_hash: true,
            http_retries: 3,
            concurrency: 16,
        }
    }
}

/// `[outbound]`: limits and proxies for fetches from external servers.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct OutboundConfig {
    /// Timeout for resolving and connecting to a server.
    #[serde(with = "values::duration")]
    pub connect_timeout: Duration,
    /// A fetch that receives no data for this long is aborted.
    #[serde(with = "values::duration")]
    pub idle_timeout: Duration,
    /// Minimum transfer rate in bytes per second, averaged over `idle_timeout`. 0 means no minimum.
    #[serde(with = "values::size")]
    pub min_rate: u64,
    /// Total timeout for one fetch.
    #[serde(with = "values::duration")]
    pub timeout: Duration,
    /// Maximum number of redirects to follow.
    pub redirects: u32,
    /// Maximum number of times that an interrupted fetch is resumed.
    pub resumes: u32,
    /// Maximum backoff for a URL whose server responded with `Retry-After`.
    #[serde(with = "values::duration")]
    pub max_retry_after: Duration,
    /// The proxy for `http` URLs, or empty for none. It may contain a password.
    pub http_proxy: Secret,
    /// The proxy for `https` URLs, or empty for none. It may contain a password.
    pub https_proxy: Secret,
}

impl Default for OutboundConfig {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(10),
            idle_timeout: Duration::from_secs(30),
            min_rate: 1 << 10,
            timeout: Duration::from_secs(6 * 3600),
            redirects: 5,
            resumes: 5,
            max_retry_after: Duration::from_secs(5),
            http_proxy: Secret::default(),
            https_proxy: Secret::default(),
        }
    }
}
