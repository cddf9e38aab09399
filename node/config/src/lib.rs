//! The configuration: one TOML file in which every key has a default and can be overridden by an environment variable.
//!
//! Each key is declared once, in a `glimpse_text::section!`. The declarations determine which keys exist (any other is
//! rejected by name), how environment variables are parsed, and what the example file and the reference say.
//!
//! [`Config`] has the keys of release 0.1.2, and cannot grow. Glimpse's own code uses `Settings`, which has all keys.
//!
//! The crate also reads the files that the configuration names, such as `clouds.yaml` ([`cloud`]) and the cluster's
//! certificates ([`peer_tls`]). [`LiveConfig`] holds the configuration of a running node across reloads.
//!
//! Items marked `#[doc(hidden)]` are for Glimpse's own crates. They are not offered to other programs, and can change
//! in any release.

pub mod cloud;
mod config;
pub mod database;
mod environment;
#[doc(hidden)]
pub mod glance;
mod live;
mod load;
mod network;
#[doc(hidden)]
pub mod no_proxy;
#[doc(hidden)]
pub mod nova_settings;
pub mod peer_tls;
mod problems;
mod renamed;
mod schedule;
mod schema;
pub mod sections;
mod settings;
#[cfg(test)]
mod tests;
mod transport_url;
mod validate;
mod warnings;

use self::problems::Problems;
pub use self::{
    config::{Config, Override, cache_config},
    live::{LiveConfig, is_live},
    load::ConfigError,
    network::Network,
    problems::Problem,
    renamed::serialize_with_old_names,
    schedule::{Schedule, Window},
    schema::{changed_keys, nearest_name},
    sections::{
        api::{ApiConfig, EventsConfig, NameMatch, apply_name_match},
        auth::{AuthConfig, AuthMode, RuleFormat},
        cache::CacheConfig,
        cluster::{ClusterConfig, ClusterTls},
        edge::{
            BootSetsConfig, EdgeConfig, EdgeSiteConfig, LinkConfig, Unverified, upstream_tls_config,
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
        tracing::TracingConfig,
        uri_filter::UriFilter,
        workers::{
            CleanerConfig, PrefetcherConfig, ReaperConfig, ReplicatorConfig, StoreAuditorConfig,
            WorkersConfig,
        },
    },
    transport_url::Broker,
};
#[doc(hidden)]
pub use self::{sections::temp_urls::TempUrlsConfig, settings::Settings};
