//! `[key_manager]`: access to Barbican, which holds the certificates of signed images and the keys of encrypted images.

use std::{path::PathBuf, time::Duration};

use glimpse_base::values;

glimpse_base::section! {
    /// The `[key_manager]` section of the configuration.
    #[derive(PartialEq, Eq)]
    pub struct KeyManagerConfig {
        /// Base URL; /v1 is optional. Empty uses the caller's catalog, which requires `auth.mode` "keystone".
        pub endpoint: String;
        /// Catalog interface: "public", "internal" or "admin".
        pub interface: String = "public".to_owned();
        /// Catalog region. Empty means any.
        pub region_name: String;
        /// Trusted CAs (PEM file). Empty uses the system's.
        pub cafile: Option<PathBuf>, with "values::optional_path";
        /// Skip certificate verification.
        pub insecure: bool = false;
        /// Connection timeout.
        pub http_connect_timeout: Duration = Duration::from_secs(5), with "values::duration";
        /// Timeout per call, including queueing and retries (503).
        pub timeout: Duration = Duration::from_secs(10), with "values::duration";
        /// Retries after a connection failure, 502, 503 or 504.
        pub http_request_max_retries: u32 = 2;
        /// Maximum concurrent calls to Barbican.
        pub concurrent_calls: usize = 16 => min(1);
        /// Maximum size of a response (one certificate).
        pub max_response_size: usize = 64 << 10, with "values::size" => min_size(4 << 10);
        /// Delete an image's key as the `[auth.keystone]` account if the caller could have, but their token is lost or
        /// expired. docs/reference/auth.md lists the required permissions.
        pub use_service_account: bool = false;
    }
}
