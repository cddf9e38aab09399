//! [`Config`], which holds all sections, and the settings that are derived from more than one section.

use std::path::PathBuf;

use glimpse_host::{data_dir::DataDir, telemetry::config::LogConfig};
use glimpse_protocol::image_format::ImageFormatConfig;
use serde::{Deserialize, Serialize};

use crate::{
    AdminConfig, ApiConfig, AuthConfig, CacheConfig, ClusterConfig, EdgeConfig, ImportConfig,
    KeyManagerConfig, KeystoneConfig, Limits, LocationsConfig, NodeConfig, NotificationsConfig,
    OutboundConfig, Placement, RegistryConfig, SiteConfig, StoreConfig, TracingConfig,
    WorkersConfig,
};

/// The whole configuration.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct Config {
    /// The `[node]` section of the configuration: the node's name and data directory.
    pub node: NodeConfig,
    /// The `[api]` section of the configuration: the Image API's listener and behavior.
    pub api: ApiConfig,
    /// The `[admin]` section of the configuration: the listener for metrics, health and status.
    pub admin: AdminConfig,
    /// The `[auth]` section of the configuration: how callers are authenticated and authorized.
    pub auth: AuthConfig,
    /// The `[key_manager]` section of the configuration: how to reach Barbican, the key manager.
    pub key_manager: KeyManagerConfig,
    /// The `[cluster]` section of the configuration: how this node joins and reaches the other nodes.
    pub cluster: ClusterConfig,
    /// The `[registry]` section of the configuration: how the registry stores image records.
    pub registry: RegistryConfig,
    /// The `[[stores]]` sections of the configuration: the backends that hold image data.
    pub stores: Vec<StoreConfig>,
    /// The `[[placement]]` sections of the configuration: the rules that choose the stores for an image.
    pub placement: Vec<Placement>,
    /// The `[[sites]]` sections of the configuration: the other sites that images are replicated to.
    pub sites: Vec<SiteConfig>,
    /// The `[cache]` section of the configuration: the node's cache of image data.
    pub cache: CacheConfig,
    /// The `[edge]` section of the configuration: how the node acts as an edge, a caching proxy for an upstream Image
    /// API.
    pub edge: EdgeConfig,
    /// The `[limits]` section of the configuration: quotas and limits on requests.
    pub limits: Limits,
    /// The `[image_format]` section of the configuration: the allowed image formats and how image data is inspected.
    pub image_format: ImageFormatConfig,
    /// The `[import]` section of the configuration: the methods and plugins of image import.
    pub import: ImportConfig,
    /// The `[locations]` section of the configuration: image data that is added by URL.
    pub locations: LocationsConfig,
    /// The `[outbound]` section of the configuration: limits and proxies for fetches from external servers.
    pub outbound: OutboundConfig,
    /// The `[workers]` section of the configuration: the background workers.
    pub workers: WorkersConfig,
    /// The `[notifications]` section of the configuration: the broker and the webhooks that receive events.
    pub notifications: NotificationsConfig,
    /// The `[log]` section of the configuration: the level and format of the log.
    pub log: LogConfig,
    /// The `[tracing]` section of the configuration: OpenTelemetry traces.
    pub tracing: TracingConfig,
    /// The keys that were set by environment variables.
    #[serde(skip)]
    pub overrides: Vec<Override>,
    /// The file that the configuration was read from.
    #[serde(skip)]
    pub file: Option<PathBuf>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            node: NodeConfig::default(),
            api: ApiConfig::default(),
            admin: AdminConfig::default(),
            auth: AuthConfig::default(),
            key_manager: KeyManagerConfig::default(),
            cluster: ClusterConfig::default(),
            registry: RegistryConfig::default(),
            stores: vec![StoreConfig {
                default: true,
                ..StoreConfig::default()
            }],
            placement: Vec::new(),
            sites: Vec::new(),
            cache: CacheConfig::default(),
            edge: EdgeConfig::default(),
            limits: Limits::default(),
            image_format: ImageFormatConfig::default(),
            import: ImportConfig::default(),
            locations: LocationsConfig::default(),
            outbound: OutboundConfig::default(),
            workers: WorkersConfig::default(),
            notifications: NotificationsConfig::default(),
            log: LogConfig::default(),
            tracing: TracingConfig::default(),
            overrides: Vec::new(),
            file: None,
        }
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
        let own = self.limits.keystone.clone();
        let shared = self.auth.keystone.clone();
        (!own.auth_url.is_empty()).then_some(KeystoneConfig {
            auth_url: own.auth_url,
            username: own.username,
            user_id: own.user_id,
            password: own.password,
            project_name: own.project_name,
            project_id: own.project_id,
            user_domain_name: own.user_domain_name,
            user_domain_id: own.user_domain_id,
            project_domain_name: own.project_domain_name,
            project_domain_id: own.project_domain_id,
            application_credential_id: own.application_credential_id,
            application_credential_name: own.application_credential_name,
            application_credential_secret: own.application_credential_secret,
            cafile: own.cafile,
            certfile: own.certfile,
            keyfile: own.keyfile,
            insecure: own.insecure,
            region_name: match own.region_name.is_empty() {
                true => shared.region_name,
                false => own.region_name,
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
