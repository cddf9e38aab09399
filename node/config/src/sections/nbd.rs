//! `[[edge.nbd]]` and `[edge.nbd_limits]`: the listeners on which an edge exports images as block devices, and their
//! limits.

use std::{path::PathBuf, time::Duration};

use glimpse_base::values;
use glimpse_keystone::cloud::{self, Cloud};

glimpse_base::section! {
    /// One `[[edge.nbd]]` entry of the configuration.
    #[serde(deny_unknown_fields)]
    pub struct NbdConfig {
        /// IP address and port, such as "127.0.0.1:10809", instead of `socket`.
        pub listen: String;
        /// Unix socket to listen on, instead of `listen`.
        pub socket: Option<PathBuf>, with "values::optional_path";
        /// Allow `listen` to be a non-loopback address.
        pub allow_insecure: bool = false;
        /// ID of the only image to export. Empty exports all readable images by ID.
        pub image: String;
        /// File in clouds.yaml format. Empty means no login.
        pub credentials: Option<PathBuf>, with "values::optional_path";
        /// Name of the cloud in `credentials`.
        pub cloud: String;
    }
}

glimpse_base::section! {
    /// The `[edge.nbd_limits]` section of the configuration.
    pub struct NbdLimits {
        /// Maximum concurrent connections. Others are closed.
        pub connections: usize = 256 => min(1);
        /// Maximum chunks held by one connection's requests, at least one each. Further requests wait.
        pub in_flight: usize = 32 => min(1);
        /// Time for a client to select an export.
        pub handshake_timeout: Duration = Duration::from_secs(30), with "values::duration";
        /// Minimum time between logins, which repeat when the upstream rejects the token.
        pub min_login_interval: Duration = Duration::from_secs(1), with "values::duration";
    }
}

impl NbdConfig {
    /// Returns the listener's login settings. The file is read on every call, so that secrets can be rotated.
    pub fn cloud(&self) -> Result<Cloud, String> {
        cloud::load_cloud_from_file(self.credentials.as_deref(), &self.cloud)
            .map_err(|cause| cause.to_string())
    }
}
