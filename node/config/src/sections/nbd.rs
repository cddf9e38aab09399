//! `[[edge.nbd]]` and `[edge.nbd_limits]`: the listeners on which an edge exports images as block devices, and their
//! limits.

use std::{path::PathBuf, time::Duration};

use glimpse_host::values;
use serde::{Deserialize, Serialize};

use crate::cloud::{self, Cloud};

/// An `[[edge.nbd]]` listener.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NbdConfig {
    /// The IP address and port to listen on, as an alternative to `socket`.
    pub listen: String,
    /// The Unix socket to listen on, as an alternative to `listen`.
    #[serde(with = "values::optional_path")]
    pub socket: Option<PathBuf>,
    /// Allow `listen` to be a non-loopback address.
    pub allow_insecure: bool,
    /// The ID of the only image to export. If empty, any image that the credentials can read is exported.
    pub image: String,
    /// A credentials file in `clouds.yaml` format. `None` if the upstream needs no login.
    #[serde(with = "values::optional_path")]
    pub credentials: Option<PathBuf>,
    /// The name of the cloud in the credentials file.
    pub cloud: String,
}

/// The `[edge.nbd_limits]` section of the configuration: limits on network block device (NBD) clients.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct NbdLimits {
    /// Maximum number of connections per listener.
    pub connections: usize,
    /// Maximum number of chunks that one connection's unfinished reads may hold. Further reads wait.
    pub in_flight: usize,
    /// Timeout for a client to select its export.
    #[serde(with = "values::duration")]
    pub handshake_timeout: Duration,
    /// Minimum time between two Keystone logins by one NBD listener.
    #[serde(with = "values::duration")]
    #[serde(rename = "min_login_interval", alias = "login_pause")]
    pub login_pause: Duration,
}

impl NbdConfig {
    /// Returns the listener's login settings. The file is read on every call, so that secrets can be rotated.
    pub fn cloud(&self) -> Result<Cloud, String> {
        cloud::in_file(self.credentials.as_deref(), &self.cloud)
    }
}

impl Default for NbdLimits {
    fn default() -> Self {
        Self {
            connections: 256,
            in_flight: 32,
            handshake_timeout: Duration::from_secs(30),
            login_pause: Duration::from_secs(1),
        }
    }
}
