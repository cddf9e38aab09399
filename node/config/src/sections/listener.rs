//! `[api.cors]` and `[api.tls]`: the CORS and TLS settings of the API listener.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use glimpse_base::values::{self, strings};

glimpse_base::section! {
    /// The `[api.cors]` section of the configuration.
    pub struct CorsConfig {
        /// Allowed origins, as `https://host:port` (no trailing slash) or `*`. Modifying requests from others, except
        /// `api.public_endpoint`, get 403.
        pub allowed_origin: Vec<String> => common;
        /// Let browsers send credentials such as cookies. Not with the origin `*`.
        pub allow_credentials: bool = false;
        /// Response headers that pages may read.
        pub expose_headers: Vec<String> = strings(&[
            "X-Image-Meta-Checksum", "X-Auth-Token", "X-Subject-Token", "X-Service-Token", "X-OpenStack-Request-ID",
        ]);
        /// How long browsers may cache a preflight response. "0s" sends no duration.
        pub max_age: Duration = Duration::from_secs(3600), with "values::duration_or_zero";
        /// Methods that pages may use.
        pub allow_methods: Vec<String> = strings(&["GET", "PUT", "POST", "DELETE", "PATCH"]);
        /// Request headers that pages may send, besides those CORS always allows.
        pub allow_headers: Vec<String> = strings(&[
            "Content-MD5", "X-Image-Meta-Checksum", "X-Storage-Token", "Accept-Encoding", "X-Auth-Token",
            "X-Identity-Status", "X-Roles", "X-Service-Catalog", "X-User-Id", "X-Tenant-Id", "X-OpenStack-Request-ID",
        ]);
    }
}

glimpse_base::section! {
    /// The `[api.tls]` section of the configuration.
    pub struct ApiTls {
        /// Certificate chain (PEM file). Without `cert` and `key`, the API uses plain HTTP.
        pub cert: Option<PathBuf>, with "values::optional_path" => common;
        /// Private key (PEM file).
        pub key: Option<PathBuf>, with "values::optional_path" => common;
        /// Timeout for the handshake, during which a connection already counts towards `limits.connections`.
        pub handshake_timeout: Duration = Duration::from_secs(10), with "values::duration";
        /// How often `cert` and `key` are reread for new connections. Invalid files are logged and ignored.
        pub reload_interval: Duration = Duration::from_secs(10), with "values::duration";
    }
}

impl ApiTls {
    /// Returns the paths of the certificate chain and the key, if both are set.
    pub fn files(&self) -> Option<(&Path, &Path)> {
        self.cert.as_deref().zip(self.key.as_deref())
    }
}
