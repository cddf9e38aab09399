//! The configuration: one TOML file in which every key has a default and can be overridden by an environment variable.
//!
//! Each key is declared once, in a `glimpse_base::section!`. The declarations determine which keys exist (any other is
//! rejected by name), how environment variables are parsed, and what the example file and the reference say.
//!
//! The crate also reads the files that the configuration names, such as `clouds.yaml` and the cluster's
//! certificates ([`peer_tls`]). [`LiveConfig`] holds the configuration of a running node across reloads.

mod config;
mod environment;
pub mod glance;
mod live;
mod load;
pub mod nova_settings;
pub mod peer_tls;
mod problems;
mod schedule;
mod schema;
pub mod sections;
pub mod service_options;
#[cfg(test)]
mod tests;
mod transport_url;
mod validate;
mod warnings;

pub use glimpse_base::{Network, Problem, ProblemKind, no_proxy};

use self::problems::Problems;
pub use self::{
    config::{Config, Override, cache_config},
    environment::apply_dotted_key,
    live::LiveConfig,
    load::{ConfigError, Review, read_optional_secret_file, read_toml_file},
    schedule::{Schedule, Window},
    schema::{changed_keys, default_config_table, nearest_name},
    sections::{
        api::{ApiConfig, EventsConfig, NameMatch, apply_name_match},
        auth::{AuthConfig, AuthMode, RuleFormat},
        cache::CacheConfig,
        cluster::{ClusterConfig, ClusterTls},
        edge::{
            BootSetsConfig, EdgeConfig, EdgeSiteConfig, LinkConfig, SharingConfig, Unverified,
            upstream_tls_config,
        },
        import::{ConversionConfig, ImportConfig},
        key_manager::KeyManagerConfig,
        keystone::KeystoneConfig,
        limits::{DEFAULT_UPLOAD_WINDOW, Limits},
        limits_keystone::LimitsKeystoneConfig,
        listener::{ApiTls, CorsConfig},
        maintenance::{PurgerConfig, RegistryAuditorConfig, SnapshotterConfig, UpdaterConfig},
        nbd::{NbdConfig, NbdLimits},
        node::{AdminAuth, AdminConfig, NodeConfig},
        notifications::{AmqpConfig, AmqpDriver, NotificationsConfig, WebhookConfig},
        nova::{NovaConfig, NovaMode, NovaRule},
        outbound::{LocationsConfig, OutboundConfig},
        placement::Placement,
        registry::RegistryConfig,
        remote::{RemoteConfig, RemoteContent},
        sites::{SiteConfig, SiteReplicatorConfig, load_site_cloud},
        store::{StoreCache, StoreConfig},
        temp_urls::TempUrlsConfig,
        tracing::TracingConfig,
        uri_filter::UriFilter,
        workers::{
            CleanerConfig, PrefetcherConfig, ReaperConfig, ReplicatorConfig, StoreAuditorConfig,
            WorkersConfig,
        },
    },
    transport_url::Broker,
    validate::cluster::is_missing_cluster_ca,
};
