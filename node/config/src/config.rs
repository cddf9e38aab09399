//! [`Config`], which holds all sections, and the settings that are derived from more than one section.

use std::path::PathBuf;

use glimpse_base::{data_dir::DataDir, telemetry::config::LogConfig};
use glimpse_protocol::image_format::ImageFormatConfig;
use serde::Serialize;

use crate::{
    AdminConfig, ApiConfig, AuthConfig, CacheConfig, ClusterConfig, EdgeConfig, ImportConfig,
    KeyManagerConfig, KeystoneConfig, Limits, LocationsConfig, NodeConfig, NotificationsConfig,
    OutboundConfig, Placement, RegistryConfig, SiteConfig, StoreConfig, TracingConfig,
    WorkersConfig, glance::Report,
};

glimpse_base::section! {
    /// The configuration of a node or an edge.
    pub struct Config {
        /// The node's identity and data directory. See docs/install.md.
        pub node: NodeConfig => table;
        /// The Image API listener. See docs/reference/api.md and docs/openstack.md.
        pub api: ApiConfig => table;
        /// The listener for monitoring and operator commands. See docs/monitoring.md.
        pub admin: AdminConfig => table;
        /// Authentication, policy and property protections. See docs/reference/auth.md.
        pub auth: AuthConfig => table;
        /// Barbican, called with the caller's token, holds signing certificates and the encryption keys that are
        /// deleted with their images. See docs/reference/auth.md.
        pub key_manager: KeyManagerConfig => table;
        /// Communication between nodes. See docs/cluster.md.
        pub cluster: ClusterConfig => table;
        /// The metadata backend. See docs/install.md, and docs/reference/database.md for SQL backends.
        pub registry: RegistryConfig => table;
        /// Where image data is stored, one table per store. Any entry replaces the default store. Remote stores are
        /// rbd, s3 and swift. See docs/stores.md.
        pub stores: Vec<StoreConfig> = vec![
            StoreConfig { default: true, ..StoreConfig::default() }
        ] => list;
        /// How many copies are kept, and where. Every rule whose conditions an image meets applies. Keep equal on all
        /// nodes. See docs/stores.md.
        pub placement: Vec<Placement> => list;
        /// Other Image APIs that `[[placement]]` rules replicate to. Keep equal on all nodes. See
        /// docs/reference/sites.md.
        pub sites: Vec<SiteConfig> => list;
        /// The chunk cache: a memory tier and a disk tier (the "pool"). See docs/reference/cache.md.
        pub cache: CacheConfig => table;
        /// Run as a caching proxy for another Image API, without registry or stores. See docs/edge.md.
        pub edge: EdgeConfig => table;
        /// Quotas, limits and timeouts for API clients. See docs/reference/sizing.md.
        pub limits: Limits => table;
        /// Allowed image formats, and validation of image data and properties. See docs/reference/api.md.
        pub image_format: ImageFormatConfig => table;
        /// Image import. See docs/reference/import.md.
        pub import: ImportConfig => table;
        /// Image data that is added by URL (`POST /v2/images/{id}/locations`). See docs/reference/api.md.
        pub locations: LocationsConfig => table;
        /// Fetches from external servers. Only a node on Glance's files reads the proxy variables. See
        /// docs/reference/import.md.
        pub outbound: OutboundConfig => table;
        /// Throttling, retries and leases for all background workers. See docs/reference/workers.md.
        pub workers: WorkersConfig => table;
        /// Events about images, tasks and metadata definitions; off without a broker or webhook. Keep equal on all
        /// nodes. See docs/reference/notifications.md.
        pub notifications: NotificationsConfig => table;
        /// Logging to standard error, a file or the journal. See docs/monitoring.md.
        pub log: LogConfig => table;
        /// OpenTelemetry traces of API requests, on nodes and edges. See docs/reference/telemetry.md.
        pub tracing: TracingConfig => table;
    }
    skipped {
        /// The keys that were set by environment variables.
        pub overrides: Vec<Override>;
        /// The file that the configuration was read from.
        pub file: Option<PathBuf>;
        /// The report of the conversion, if the configuration was made from Glance's files.
        pub glance: Option<Report>;
    }
}

/// A key whose value comes from the environment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Override {
    /// The key in dotted form.
    pub key: String,
    /// The name of the environment variable.
    pub variable: String,
}

impl Config {
    /// Returns true if this node runs alone: it is not in a cluster and does not keep its registry in a database.
    pub fn is_alone(&self) -> bool {
        self.cluster.listen.is_empty() && !self.registry.is_database()
    }

    /// Returns the Keystone settings for reading unified limits: `[auth.keystone]` with the URL, account and TLS keys
    /// replaced by those of `[limits.keystone]`. Returns `None` if `limits.keystone.auth_url` is empty.
    pub fn limits_account(&self) -> Option<KeystoneConfig> {
        let account = self.limits.keystone.clone();
        let shared = self.auth.keystone.clone();
        (!account.auth_url.is_empty()).then_some(KeystoneConfig {
            auth_url: account.auth_url,
            username: account.username,
            user_id: account.user_id,
            password: account.password,
            password_file: account.password_file,
            project_name: account.project_name,
            project_id: account.project_id,
            user_domain_name: account.user_domain_name,
            user_domain_id: account.user_domain_id,
            project_domain_name: account.project_domain_name,
            project_domain_id: account.project_domain_id,
            application_credential_id: account.application_credential_id,
            application_credential_name: account.application_credential_name,
            application_credential_secret: account.application_credential_secret,
            application_credential_secret_file: account.application_credential_secret_file,
            cafile: account.cafile,
            certfile: account.certfile,
            keyfile: account.keyfile,
            insecure: account.insecure,
            region_name: if account.region_name.is_empty() {
                shared.region_name
            } else {
                account.region_name
            },
            ..shared
        })
    }

    /// Returns the configuration of a small test node that keeps its data under `root` and listens on free ports.
    #[cfg(any(test, feature = "testing"))]
    pub fn for_tests(root: &std::path::Path) -> Self {
        let mut config = Self::default();
        config.node.data_dir = root.join("data");
        config.stores[0].path = root.join("data/images");
        config.import.staging_dir = root.join("data/staging");
        config.api.listen = "127.0.0.1:0".to_owned();
        config.admin.listen = "127.0.0.1:0".to_owned();
        config.cache.size = 64 << 20;
        config.limits.drain_timeout = std::time::Duration::from_secs(2);
        config
    }
}

/// Builds the settings of the chunk cache from the configuration and the data directory.
pub fn cache_config(config: &Config, data_dir: &DataDir) -> glimpse_cache::Config {
    glimpse_cache::Config {
        hot_on_disk: config.api.tls.files().is_none(),
        ..config.cache.chunk_cache(data_dir.cache())
    }
}
