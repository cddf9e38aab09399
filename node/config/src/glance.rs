//! Lets `glance-api.conf` serve as the configuration file. The conversion is in `glimpse-cli`, which depends on this
//! crate, so the program registers it here at its start.

use std::{
    ffi::OsString,
    path::{Path, PathBuf},
    sync::OnceLock,
};

use toml::{Table, Value};

use crate::{Config, ConfigError, Problem, load::read_toml_file, schema};

/// The name by which Glance's configuration is recognized.
pub const FILE_NAME: &str = "glance-api.conf";

/// The value of `workers.reaper.keep_deleted` if Glance delays deletions and its files do not say for how long.
pub const UNKNOWN_RETENTION_DAYS: u64 = 36_500;

static READER: OnceLock<&'static dyn Reader> = OnceLock::new();

/// Reads Glance's files, starting from the path of `glance-api.conf`.
pub trait Reader: Sync {
    /// Converts the files. Changes nothing, and calls no server.
    fn convert(
        &self,
        file: &Path,
        environment: &[(OsString, OsString)],
    ) -> anyhow::Result<Converted>;

    /// Returns `metadata_encryption_key`, which thus needs no file of its own.
    fn encryption_key(&self, file: &Path) -> anyhow::Result<Option<String>>;
}

/// The result of a conversion.
#[derive(Default)]
#[non_exhaustive]
pub struct Converted {
    /// The keys that follow from Glance's options.
    pub table: Table,
    /// The dotted keys and the values in the section `[glimpse]`.
    pub own_keys: Vec<(String, String)>,
    /// What the conversion found.
    pub report: Report,
}

/// What the conversion found. The key of each problem is the Glance option, group or file that it is about.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Report {
    /// Why a node must not start. Other commands still work, so that an operator can inspect a node or go back.
    pub refusals: Vec<Problem>,
    /// The other ways in which the node behaves differently from Glance.
    pub warnings: Vec<Problem>,
    /// Options that have no effect, and other information.
    pub notes: Vec<Problem>,
    /// The entries of `[glimpse] accept_lost`.
    pub accepted: Vec<String>,
    /// The group and the type of each store that nodes cannot read.
    pub unsupported_stores: Vec<(String, String)>,
    /// Whether Glance has no `enabled_backends`, and so chooses a location's store by its URL alone.
    pub is_single_store: bool,
    /// The data directory that applies unless the operator chooses one.
    pub default_data_dir: PathBuf,
    /// Glance's staging directory, if an option names it.
    pub staging_dir: Option<PathBuf>,
    /// Whether `delayed_delete` is on.
    pub has_delayed_delete: bool,
    /// The names of the stores that only Glimpse's own keys configure.
    pub own_stores: Vec<String>,
}

impl Report {
    /// Adds a refusal, or a warning if the operator has accepted the loss.
    pub fn refuse_unless_accepted(&mut self, source: &str, why: &str) {
        if self.accepted.iter().any(|accepted| accepted == source) {
            self.warnings.push(Problem::new(source, why));
        } else {
            let message =
                format!("{why}. To start anyway, add \"{source}\" to accept_lost in [glimpse]");
            self.refusals.push(Problem::new(source, message));
        }
    }

    /// Fails if there are refusals.
    pub fn check(&self) -> Result<(), ConfigError> {
        if self.refusals.is_empty() {
            Ok(())
        } else {
            Err(ConfigError::Invalid(self.refusals.clone()))
        }
    }
}

/// Makes this process accept Glance's files. Later calls have no effect.
pub fn register(reader: &'static dyn Reader) {
    READER.get_or_init(|| reader);
}

/// Returns the reader if `file` is Glance's. A Glimpse configuration that merely has the same name is not.
pub(crate) fn reader_for(file: &Path) -> Option<&'static dyn Reader> {
    if !file.ends_with(FILE_NAME) {
        return None;
    }
    let is_own_format = read_toml_file(file).is_ok_and(|table| {
        let known = schema::default_config_table();
        !table.is_empty() && table.keys().all(|key| known.contains_key(key))
    });
    READER.get().copied().filter(|_| !is_own_format)
}

/// Converts `file`, or returns `None` if it is not Glance's.
pub(crate) fn convert(
    file: &Path,
    environment: &[(OsString, OsString)],
) -> Result<Option<Converted>, ConfigError> {
    let converted = reader_for(file).map(|reader| reader.convert(file, environment));
    converted
        .transpose()
        .map_err(|cause| ConfigError::Invalid(vec![Problem::new("--config", format!("{cause:#}"))]))
}

impl Config {
    /// Loads only `[registry]` from Glance's files. The jobs in which deployment tools prepare the database lack the
    /// certificates and other files that the remaining options name.
    pub fn load_glance_database(file: &Path) -> Result<Self, ConfigError> {
        let mut environment = Vec::from_iter(std::env::vars_os());
        let Some(mut converted) = convert(file, &environment)? else {
            let message = format!("must name Glance's {FILE_NAME}");
            return Err(ConfigError::Invalid(vec![Problem::new(
                "--config", message,
            )]));
        };

        environment.retain(|(name, _)| name.to_string_lossy().starts_with("GLIMPSE_REGISTRY"));
        converted.table.retain(|key, _| key == "registry");
        converted
            .own_keys
            .retain(|(key, _)| key.starts_with("registry.") || key.starts_with("limits.metadef_"));
        converted.report.refusals.retain(|it| {
            it.key.starts_with("[database]") || it.key.ends_with("metadata_encryption_key")
        });
        converted.report.check()?;
        Self::from_converted(file, converted, environment, |_| false)
    }

    pub(crate) fn from_converted(
        file: &Path,
        mut converted: Converted,
        environment: Vec<(OsString, OsString)>,
        is_ignored: fn(&Problem) -> bool,
    ) -> Result<Self, ConfigError> {
        let glance_stores = converted.table.get("stores").and_then(Value::as_array);
        let glance_stores: Vec<String> = glance_stores
            .into_iter()
            .flatten()
            .filter_map(|store| store.get("name")?.as_str().map(str::to_owned))
            .collect();

        let known = schema::default_config_table();
        let mut problems = Vec::new();
        for (key, text) in &converted.own_keys {
            if let Err(cause) =
                crate::environment::apply_dotted_key(&known, &mut converted.table, key, text)
            {
                problems.push(Problem::new(format!("[glimpse] {key}"), cause.to_string()));
            }
        }
        if !problems.is_empty() {
            return Err(ConfigError::Invalid(problems));
        }

        let mut config = Self::load_table(Some(file), converted.table, environment, is_ignored)?;
        if !config.registry.is_database() {
            let why = "a node that starts from Glance's files needs Glance's database";
            problems = converted.report.refusals;
            problems.push(Problem::new("[database] connection", why));
            return Err(ConfigError::Invalid(problems));
        }
        let names = config.stores.iter().map(|store| store.name.clone());
        converted.report.own_stores = names.filter(|name| !glance_stores.contains(name)).collect();
        config.glance = Some(converted.report);
        Ok(config)
    }
}
