//! The configuration: one TOML file in which every key has a default and can be overridden by an environment variable.
//!
//! The defaults of these structs are the single source of truth. Serialized as a TOML table, they define which keys
//! exist (any other key is rejected by name), how environment variables are parsed, and what `ops/glimpse.example.toml`
//! must contain.
//!
//! The crate also reads the files that the configuration names, such as `clouds.yaml` ([`cloud`]) and the cluster's
//! certificates ([`peer_tls`]). [`LiveConfig`] holds the configuration of a running node across reloads.

pub mod cloud;
pub mod database;
mod environment;
mod live;
pub(crate) mod network;
pub mod peer_tls;
mod problems;
mod renamed;
mod schedule;
mod schema;
pub mod sections;
#[cfg(test)]
mod tests;
mod validate;
mod warnings;

use std::{
    fmt,
    path::{Path, PathBuf},
};

use glimpse_host::telemetry::config::LogConfig;
use glimpse_protocol::{image_format::ImageFormatConfig, properties::Properties};
use serde::{Deserialize, Serialize};

pub use self::{
    environment::Override,
    live::{LiveConfig, is_live},
    network::Network,
    renamed::serialize_with_old_names,
    schedule::{Schedule, Window},
    schema::{changed_keys, nearest_name},
    sections::{
        api::{ApiConfig, EventsConfig, NameMatch, apply_name_match},
        auth::{AuthConfig, AuthMode, RuleFormat},
        cache::{CacheConfig, cache_config},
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
        maintenance::{PurgerConfig, RegistryAuditorConfig, UpdaterConfig},
        nbd::{NbdConfig, NbdLimits},
        node::{AdminConfig, NodeConfig},
        outbound::{LocationsConfig, OutboundConfig},
        placement::Placement,
        registry::RegistryConfig,
        remote::{RemoteConfig, RemoteContent},
        sites::{SiteConfig, SiteReplicatorConfig, load_site_cloud},
        store::{StoreCache, StoreConfig},
        uri_filter::UriFilter,
        workers::{
            CleanerConfig, PrefetcherConfig, ReaperConfig, ReplicatorConfig, StoreAuditorConfig,
            WorkersConfig,
        },
    },
};
use self::{problems::Problems, renamed::Spelling};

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
    /// The `[log]` section of the configuration: the level and format of the log.
    pub log: LogConfig,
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
            log: LogConfig::default(),
            overrides: Vec::new(),
            file: None,
        }
    }
}

/// An error or warning about one configuration key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Problem {
    /// The key in dotted form, or the name of the environment variable.
    pub key: String,
    /// A description of the problem.
    pub message: String,
}

impl Problem {
    /// Creates a problem for the given key.
    pub fn new(key: impl Into<String>, message: impl Into<String>) -> Self {
        Self {
            key: key.into(),
            message: message.into(),
        }
    }

    /// If the key was set by an environment variable or under its old name, says so in the message, so that the
    /// operator does not search the file for the key in vain.
    fn with_source(mut self, overrides: &[Override], in_file: &[Spelling]) -> Self {
        let sets_key = |set: &&Override| {
            let below = self.key.strip_prefix(&set.key);
            below.is_some_and(|below| below.is_empty() || below.starts_with(['.', '[']))
        };
        if let Some(Override { variable, .. }) = overrides.iter().find(sets_key) {
            self.message.push_str(&format!(" (set by {variable})"));
        } else if let Some(Spelling { old, .. }) =
            in_file.iter().find(|it| it.is_old && it.key == self.key)
        {
            self.message.push_str(&format!(" (set as {old})"));
        }
        self
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.key, self.message)
    }
}

/// Why the configuration could not be loaded.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("{}: {cause}", path.display())]
    Unreadable {
        /// The path of the configuration file.
        path: PathBuf,
        /// The I/O error.
        cause: std::io::Error,
    },
    /// The file is not valid TOML.
    #[error("{}: {cause}", path.display())]
    Syntax {
        /// The path of the configuration file.
        path: PathBuf,
        /// The position and description of the error.
        cause: String,
    },
    /// Some keys are unknown or invalid. The list is never empty.
    #[error("{}", format_problems(.0))]
    Invalid(Vec<Problem>),
}

fn format_problems(problems: &[Problem]) -> String {
    let lines: Vec<String> = problems.iter().map(ToString::to_string).collect();
    lines.join("\n")
}

impl Config {
    /// Loads the configuration from `file`, or from the defaults if it is `None`. Applies the `GLIMPSE_…` variables of
    /// `environment`, reads the secret files and validates the result, reporting as many problems as possible at once.
    pub fn load<E>(file: Option<&Path>, environment: E) -> Result<Self, ConfigError>
    where
        E: IntoIterator<Item = (std::ffi::OsString, std::ffi::OsString)>,
    {
        let mut table = match file {
            Some(path) => read(path)?,
            None => toml::Table::new(),
        };
        let known = schema::default_table();
        let mut problems = Vec::new();
        let in_file = renamed::normalize(&mut table, "", &mut problems);
        problems.extend(schema::unknown_keys(&known, &table));
        let (overrides, invalid) = environment::overlay(&known, &mut table, environment);
        problems.extend(invalid);
        if !problems.is_empty() {
            return Err(ConfigError::Invalid(problems));
        }
        let config = Self::from_table(table).map_err(|problems| {
            let annotate = |problem: Problem| problem.with_source(&overrides, &in_file);
            ConfigError::Invalid(problems.into_iter().map(annotate).collect())
        })?;
        Ok(Self {
            overrides,
            file: file.map(Path::to_owned),
            ..config
        })
    }

    /// Builds a configuration from a TOML table, with the same validation as for a file.
    pub fn from_table(mut table: toml::Table) -> Result<Self, Vec<Problem>> {
        let mut misnamed = Vec::new();
        renamed::normalize(&mut table, "", &mut misnamed);
        misnamed.extend(schema::unknown_keys(&schema::default_table(), &table));
        if !misnamed.is_empty() {
            return Err(misnamed);
        }
        let mut config: Self = serde_path_to_error::deserialize(toml::Value::Table(table))
            .map_err(|error| {
                let key = error.path().to_string();
                vec![Problem::new(key, error.into_inner().message())]
            })?;
        let Problems(mut problems) = config.read_secrets();
        problems.extend(config.read_properties().err());
        config.fill_derived_defaults();
        problems.extend(config.problems());
        match problems.is_empty() {
            true => Ok(config),
            false => Err(problems),
        }
    }

    /// Loads the definitions of custom image properties from `image_format.schema_file`, if it is set.
    fn read_properties(&mut self) -> Result<(), Problem> {
        if let Some(path) = &self.image_format.schema_file {
            self.image_format.properties = Properties::read(path)
                .map_err(|message| Problem::new("image_format.schema_file", message))?;
        }
        Ok(())
    }

    /// Fills in the defaults that depend on other keys.
    fn fill_derived_defaults(&mut self) {
        for store in &mut self.stores {
            let named = !(store.path.as_os_str().is_empty() && store.directories.is_empty());
            if store.kind == "file" && !named {
                store.path = self.node.data_dir.join("images");
            }
        }
        if self.import.staging_dir.as_os_str().is_empty() {
            self.import.staging_dir = self.node.data_dir.join("staging");
        }
        if let [only] = self.stores.as_mut_slice() {
            only.default = true;
        }
    }

    /// Returns the configuration of a small test node that keeps its data under `root` and listens on free ports.
    #[cfg(any(test, feature = "testing"))]
    pub fn for_tests(root: &Path) -> Self {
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

fn read(path: &Path) -> Result<toml::Table, ConfigError> {
    let text = glimpse_text::read(path).map_err(|cause| ConfigError::Unreadable {
        path: path.to_owned(),
        cause,
    })?;
    text.parse::<toml::Table>().map_err(|cause| {
        // Report the error's position but do not quote the offending line, which may contain a password.
        let before = cause
            .span()
            .and_then(|span| text.get(..span.start))
            .unwrap_or_default();
        let line = before.matches('\n').count() + 1;
        let column = before.chars().rev().take_while(|c| *c != '\n').count() + 1;
        ConfigError::Syntax {
            path: path.to_owned(),
            cause: format!("line {line}, column {column}: {}", cause.message()),
        }
    })
}
