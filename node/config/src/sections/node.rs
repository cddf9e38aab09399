//! `[node]` and `[admin]`: the node's name and data directory, and its admin listener.

use std::path::PathBuf;

use glimpse_host::{data_dir::Identity, values};
use serde::{Deserialize, Serialize};

/// The `[node]` section of the configuration: the node's name and data directory.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeConfig {
    /// The node's name, which must be unique in the cluster.
    pub name: String,
    /// The failure domain of the node, such as its rack. Copies of an image go to different zones where possible.
    pub zone: String,
    /// The directory that holds the registry, the replicated log, the disk cache and the default file store.
    pub data_dir: PathBuf,
    /// Bytes that uploads to a `file` store leave free on the file system of `data_dir`, so that the replicated log can
    /// still be written.
    #[serde(with = "values::size")]
    pub keep_free: u64,
}

impl Default for NodeConfig {
    fn default() -> Self {
        Self {
            name: "node-1".to_owned(),
            zone: String::new(),
            data_dir: PathBuf::from("./glimpse-data"),
            keep_free: 256 << 20,
        }
    }
}

/// The `[admin]` section of the configuration: the listener for metrics, health and status.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct AdminConfig {
    /// The address that serves metrics, health and status. Empty disables the listener.
    pub listen: String,
    /// Maximum number of connections to the admin listener.
    pub connections: usize,
    /// Whether a `POST` needs the token in the data directory.
    pub auth: AdminAuth,
}

/// The values of `admin.auth`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AdminAuth {
    /// The token is required, unless an earlier version created the data directory.
    Auto,
    /// The token is required.
    Token,
    /// No token is required.
    None,
}

impl AdminConfig {
    /// Returns true if the listener is enabled and requires the token of the data directory with this identity.
    pub fn requires_token(&self, identity: &Identity) -> bool {
        match self.auth {
            _ if self.listen.is_empty() => false,
            AdminAuth::Auto => identity.requires_admin_token,
            AdminAuth::Token => true,
            AdminAuth::None => false,
        }
    }
}

impl Default for AdminConfig {
    fn default() -> Self {
        Self {
            listen: "127.0.0.1:9295".to_owned(),
            connections: 64,
            auth: AdminAuth::Auto,
        }
    }
}
