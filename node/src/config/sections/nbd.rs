//! `[[edge.nbd]]`: where an edge offers images as block devices, and `[edge.nbd_limits]`.

use std::{path::PathBuf, time::Duration};

use serde::{Deserialize, Serialize};

use crate::{
    client::cloud::{self, Cloud},
    config::values,
};

/// One of `[[edge.nbd]]`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NbdConfig {
    /// An IP address and a port,
    pub listen: String,
    /// or a Unix socket.
    #[serde(with = "values::optional_path")]
    pub socket: Option<PathBuf>,
    /// That address need not be one of loopback.
    pub allow_insecure: bool,
    /// The id of the only image that is offered; empty: any that the login may read.
    pub image: String,
    /// A file like `clouds.yaml`; none: the upstream asks for no login.
    #[serde(with = "values::optional_path")]
    pub credentials: Option<PathBuf>,
    /// The cloud in that file.
    pub cloud: String,
}

/// `[edge.nbd_limits]`
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct NbdLimits {
    /// Connections of one listener at once.
    pub connections: usize,
    /// Chunks that the requests of one connection hold before its next one is taken.
    pub in_flight: usize,
    /// For a client to choose its export.
    #[serde(with = "values::duration")]
    pub handshake_timeout: Duration,
    /// Between two logins of one listener at least.
    #[serde(with = "values::duration")]
    pub login_pause: Duration,
}

impl NbdConfig {
    /// How it logs in. The file is read each time, so that secrets can be changed.
    pub(crate) fn cloud(&self) -> Result<Cloud, String> {
        let file = self.credentials.as_ref();
        file.map_or(Ok(Cloud::default()), |file| {
            cloud::in_file(file, &self.cloud)
        })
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
