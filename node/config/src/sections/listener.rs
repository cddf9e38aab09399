//! `[api.cors]` and `[api.tls]`: the CORS and TLS settings of the API listener.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use glimpse_host::values::{self, strings};
use serde::{Deserialize, Serialize};

/// `[api.cors]`: what web pages from other origins may do.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct CorsConfig {
    /// The allowed origins (`https://host:port`), or `*` for all. An empty list allows none.
    pub allowed_origin: Vec<String>,
    /// Whether browsers may send credentials such as cookies.
    pub allow_credentials: bool,
    /// Response headers that pages may read.
    pub expose_headers: Vec<String>,
    /// How long browsers may cache a preflight response. With 0, no duration is sent.
    #[serde(with = "values::duration_or_zero")]
    pub max_age: Duration,
    /// Methods that pages may use.
    pub allow_methods: Vec<String>,
    /// Headers that pages may send.
    pub allow_headers: Vec<String>,
}

impl Default for CorsConfig {
    fn default() -> Self {
        Self {
            allowed_origin: Vec::new(),
            allow_credentials: false,
            expose_headers: strings(&[
                "X-Image-Meta-Checksum",
                "X-Auth-Token",
                "X-Subject-Token",
                "X-Service-Token",
                "X-OpenStack-Request-ID",
            ]),
            max_age: Duration::from_secs(3600),
            allow_methods: strings(&["GET", "PUT", "POST", "DELETE", "PATCH"]),
            allow_headers: strings(&[
                "Content-MD5",
                "X-Image-Meta-Checksum",
                "X-Storage-Token",
                "Accept-Encoding",
                "X-Auth-Token",
                "X-Identity-Status",
                "X-Roles",
                "X-Service-Catalog",
                "X-User-Id",
                "X-Tenant-Id",
                "X-OpenStack-Request-ID",
            ]),
        }
    }
}

/// The `[api.tls]` section of the configuration: TLS on the API listener.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct ApiTls {
    /// PEM file of the certificate chain. `None` serves plain HTTP.
    #[serde(with = "values::optional_path")]
    pub cert: Option<PathBuf>,
    /// PEM file of the certificate's private key.
    #[serde(with = "values::optional_path")]
    pub key: Option<PathBuf>,
    /// Timeout for the TLS handshake.
    #[serde(with = "values::duration")]
    pub handshake_timeout: Duration,
    /// How often the certificate and key files are checked for changes and reloaded.
    #[serde(with = "values::duration")]
    pub reload_interval: Duration,
}

impl ApiTls {
    /// Returns the paths of the certificate chain and the key, if both are set.
    pub fn files(&self) -> Option<(&Path, &Path)> {
        self.cert.as_deref().zip(self.key.as_deref())
    }
}

impl Default for ApiTls {
    fn default() -> Self {
        Self {
            cert: None,
            key: None,
            handshake_timeout: Duration::from_secs(10),
            reload_interval: Duration::from_secs(10),
        }
    }
}
