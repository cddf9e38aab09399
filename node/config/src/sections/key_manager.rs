//! `[key_manager]`: access to Barbican, which holds the certificates of signed images and the keys of encrypted images.

use std::{path::PathBuf, time::Duration};

use glimpse_host::values;
use serde::{Deserialize, Serialize};

/// The `[key_manager]` section of the configuration: how to reach Barbican, the key manager.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KeyManagerConfig {
    /// Barbican's base URL; `/v1` is appended if missing. If empty, the URL comes from the service catalog of the
    /// caller's token.
    pub endpoint: String,
    /// The catalog interface to use: `public`, `internal` or `admin`.
    pub interface: String,
    /// The catalog region to use. Empty means any region.
    pub region_name: String,
    /// PEM file of the CAs that sign Barbican's certificate. `None` uses the system's CAs.
    #[serde(with = "values::optional_path")]
    pub cafile: Option<PathBuf>,
    /// Skip verification of Barbican's TLS certificate.
    pub insecure: bool,
    /// Timeout for connecting to Barbican.
    #[serde(with = "values::duration")]
    pub http_connect_timeout: Duration,
    /// Total timeout for a call, including queueing and retries. When it expires, the request fails with 503.
    #[serde(with = "values::duration")]
    pub timeout: Duration,
    /// Number of retries after a connection failure or a 502, 503 or 504 response.
    pub http_request_max_retries: u32,
    /// Maximum number of concurrent calls to Barbican.
    pub concurrent_calls: usize,
    /// Maximum size of a response, which holds a certificate, in bytes.
    #[serde(with = "values::size")]
    #[serde(rename = "max_response_size", alias = "answer_size")]
    pub answer_size: usize,
    /// Use the `[auth.keystone]` account to delete the encryption key of a deleted image if the token of the user who
    /// deleted the image is lost or has expired. This is done only if that user could have deleted the key.
    pub use_service_account: bool,
}

impl Default for KeyManagerConfig {
    fn default() -> Self {
        Self {
            endpoint: String::new(),
            interface: "public".to_owned(),
            region_name: String::new(),
            cafile: None,
            insecure: false,
            http_connect_timeout: Duration::from_secs(5),
            timeout: Duration::from_secs(10),
            http_request_max_retries: 2,
            concurrent_calls: 16,
            answer_size: 64 << 10,
            use_service_account: false,
        }
    }
}
