//! The configuration sections, with their keys and defaults.

pub(crate) mod api;
pub(crate) mod auth;
pub(crate) mod cache;
pub mod cluster;
pub(crate) mod edge;
pub(crate) mod import;
pub(crate) mod key_manager;
pub(crate) mod keystone;
pub(crate) mod limits;
pub(crate) mod limits_keystone;
pub(crate) mod listener;
mod maintenance;
mod nbd;
mod node;
mod outbound;
mod placement;
mod registry;
pub(crate) mod remote;
pub(crate) mod sites;
mod store;
pub(crate) mod uri_filter;
mod workers;

pub use api::{ApiConfig, EventsConfig, NameMatch};
pub use auth::{AuthConfig, AuthMode};
pub use cache::CacheConfig;
pub use cluster::{ClusterConfig, ClusterTls};
pub use edge::{BootSetsConfig, EdgeConfig, EdgeSiteConfig, LinkConfig, Unverified};

pub use limits::Limits;

pub use maintenance::{PurgerConfig, RegistryAuditorConfig, UpdaterConfig};
pub use nbd::{NbdConfig, NbdLimits};
pub use node::{AdminConfig, NodeConfig};
pub use outbound::{LocationsConfig, OutboundConfig};
pub use placement::Placement;
pub use registry::RegistryConfig;
pub use sites::{SiteConfig, SiteReplicatorConfig};
pub use store::{StoreCache, StoreConfig};
pub use workers::{
    CleanerConfig, PrefetcherConfig, ReaperConfig, ReplicatorConfig, StoreAuditorConfig,
    WorkersConfig,
};
