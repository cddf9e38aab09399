//! `[node]` and `[admin]`: the node's name and data directory, and its admin listener.

use std::path::PathBuf;

use glimpse_base::values;
use serde::{Deserialize, Serialize};

glimpse_base::section! {
    /// The `[node]` section of the configuration.
    pub struct NodeConfig {
        /// Unique name of this node in the cluster. An edge that keeps the default goes by its host's name.
        pub name: String = "node-1".to_owned() => common;
        /// Failure domain, such as a rack. Copies of an image go to different zones where possible. Empty is a zone of
        /// its own.
        pub zone: String => common;
        /// Directory for the registry, Raft log, disk cache and default file store. A packaged edge uses
        /// /var/lib/glimpse-edge/glimpse-data.
        pub data_dir: PathBuf = PathBuf::from("./glimpse-data") => common, example("/var/lib/glimpse/glimpse-data");
        /// Space kept free for the Raft log on the file system of `data_dir`. Uploads to stores there get 413 rather
        /// than use it. 0 disables it.
        pub keep_free: u64 = 256 << 20, with "values::size";
    }
}

glimpse_base::section! {
    /// The `[admin]` section of the configuration.
    pub struct AdminConfig {
        /// IP address and port for /metrics, /live, /ready and /status, readable without a token. Empty disables it.
        pub listen: String = "127.0.0.1:9295".to_owned() => common;
        /// Maximum concurrent connections.
        pub connections: usize = 64 => min(1);
        /// Whether a POST needs the data directory's ADMIN_TOKEN: "auto" and "token" mean yes, and "none" means no.
        /// See docs/reference/auth.md.
        pub auth: AdminAuth = AdminAuth::Auto;
        /// Whether `glimpse doctor` names the images that cannot be cloned in Ceph. Turn it off if neither Nova nor
        /// Cinder keeps its disks there.
        pub report_clones: bool = true;
    }
}

/// The values of `admin.auth`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AdminAuth {
    /// The same as `Token`.
    Auto,
    /// The token is required.
    Token,
    /// No token is required.
    None,
}
