//! `[outbound]` and `[locations]`: what is fetched from elsewhere.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::config::values::{self, Secret};

/// `[locations]`: data that is added by URL (image-api 1.6).
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct LocationsConfig {
    /// Read and hash what `POST /v2/images/{id}/locations` adds.
    pub do_secure_hash: bool,
    /// How often reading it is tried again.
    pub http_retries: u32,
    /// Tasks that add locations and run at once.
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

/// `[outbound]`: bounds of what is fetched from outside.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct OutboundConfig {
    /// How long a source may take to be found and connected to.
    #[serde(with = "values::duration")]
    pub connect_timeout: Duration,
    /// A source that sends no byte for so long is cut.
    #[serde(with = "values::duration")]
    pub idle_timeout: Duration,
    /// Bytes per second that a source must bring, averaged over `idle_timeout`; 0: any.
    #[serde(with = "values::size")]
    pub min_rate: u64,
    /// One fetch, with everything, at most.
    #[serde(with = "values::duration")]
    pub timeout: Duration,
    /// Redirects that are followed.
    pub redirects: u32,
    /// How often one fetch that was cut goes on where it was.
    pub resumes: u32,
    /// How long a URL is left alone at most whose server has asked for it by `Retry-After`.
    #[serde(with = "values::duration")]
    pub max_retry_after: Duration,
    /// Through which proxy `http` URLs are fetched; empty: none. It may hold a password.
    pub http_proxy: Secret,
    /// The same for `https` URLs.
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
