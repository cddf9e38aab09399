//! Builds the configuration from its file, the environment and the files that it names, and then validates it.

use std::{
    ffi::OsString,
    path::{Path, PathBuf},
};

use glimpse_base::{Secret, text::messages::simplify_library_error_message};
use glimpse_protocol::properties::Properties;

use crate::{
    Config, Override, Problem, Problems, environment::apply_environment_overrides, schema,
};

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

/// The last step of validation, in which the caller adds problems that only it can find, or removes those it accepts.
pub type Review = fn(&Config, &mut Vec<Problem>);

fn format_problems(problems: &[Problem]) -> String {
    let lines: Vec<String> = problems.iter().map(ToString::to_string).collect();
    lines.join("\n")
}

impl Config {
    /// Loads the configuration from `file`, or from the defaults if it is `None`. Applies the `GLIMPSE_…` variables of
    /// `environment`, reads the secret files and validates the result, reporting as many problems as possible at once.
    ///
    /// This is all that an edge needs. For a node, `glimpse-glance` also reads Glance's files and checks the database.
    pub fn load<E>(file: Option<&Path>, environment: E) -> Result<Self, ConfigError>
    where
        E: IntoIterator<Item = (OsString, OsString)>,
    {
        let table = file.map(read_toml_file).transpose()?.unwrap_or_default();
        Self::load_table(file, table, Vec::from_iter(environment), |_, _| {})
    }

    /// Builds a configuration from a TOML table, with the same validation as for a file.
    pub fn from_table(table: toml::Table, review: Review) -> Result<Self, Vec<Problem>> {
        let unknown = schema::find_unknown_config_keys(&schema::default_config_table(), &table);
        if !unknown.is_empty() {
            return Err(unknown);
        }
        Self::from_known_keys(table, review)
    }

    /// Applies the environment to the keys that were read from `file`, and validates the result.
    pub fn load_table(
        file: Option<&Path>,
        mut table: toml::Table,
        environment: Vec<(OsString, OsString)>,
        review: Review,
    ) -> Result<Self, ConfigError> {
        let known = schema::default_config_table();
        let mut problems = schema::find_unknown_config_keys(&known, &table);
        let overrides = apply_environment_overrides(&known, &mut table, environment, &mut problems);
        if !problems.is_empty() {
            return Err(ConfigError::Invalid(problems));
        }
        let mut config = Self::from_known_keys(table, review).map_err(|mut problems| {
            for problem in &mut problems {
                append_variable_to_problem(problem, &overrides);
            }
            ConfigError::Invalid(problems)
        })?;
        config.overrides = overrides;
        config.file = file.map(Path::to_owned);
        Ok(config)
    }

    /// Deserializes a table that has no unknown keys, reads the files that it names, and validates the result.
    fn from_known_keys(table: toml::Table, review: Review) -> Result<Self, Vec<Problem>> {
        let nova_keys = table.get("edge").and_then(|edge| edge.get("nova")).cloned();
        let mut config: Self = match serde_path_to_error::deserialize(toml::Value::Table(table)) {
            Ok(config) => config,
            Err(error) => {
                let message = simplify_library_error_message(error.inner().message());
                return Err(vec![Problem::new(error.path().to_string(), message)]);
            }
        };
        let Problems(mut problems) = config.read_keystone_secret_files();
        problems.extend(config.read_notification_secrets().0);
        problems.extend(config.api.temp_urls.read_keys().0);
        problems.extend(config.load_property_schema().err());
        config.fill_derived_defaults();
        if config.edge.is_on()
            && let Some(keys) = nova_keys
        {
            config
                .edge
                .nova
                .fill_defaults_from_nova_conf(|key| keys.get(key).is_some());
        }

        problems.extend(config.problems());
        review(&config, &mut problems);
        if problems.is_empty() {
            Ok(config)
        } else {
            Err(problems)
        }
    }

    /// Loads the secrets of `[auth.keystone]` and `[limits.keystone]` that are configured as files.
    fn read_keystone_secret_files(&mut self) -> Problems {
        let mut found = Problems::default();
        let mut read = |section: &str, name: &str, secret: &mut Secret, file: &Option<PathBuf>| {
            let key = format!("{section}.keystone.{name}_file");
            if file.is_some() && !secret.is_empty() {
                return found.add(key, format!("cannot be set together with {name}"));
            }
            match read_optional_secret_file(&key, file.as_ref()) {
                Ok(Some(text)) => *secret = Secret::new(text),
                Ok(None) => {}
                Err(problem) => found.0.push(problem),
            }
        };
        let auth = &mut self.auth.keystone;
        let limits = &mut self.limits.keystone;
        read("auth", "password", &mut auth.password, &auth.password_file);
        read(
            "auth",
            "application_credential_secret",
            &mut auth.application_credential_secret,
            &auth.application_credential_secret_file,
        );
        read(
            "limits",
            "password",
            &mut limits.password,
            &limits.password_file,
        );
        read(
            "limits",
            "application_credential_secret",
            &mut limits.application_credential_secret,
            &limits.application_credential_secret_file,
        );
        found
    }

    /// Loads the definitions of custom image properties from `image_format.schema_file`, if it is set.
    fn load_property_schema(&mut self) -> Result<(), Problem> {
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
        self.fill_advertised_address();
        if let [only] = self.stores.as_mut_slice() {
            only.default = true;
        }
    }
}

/// If the problem's key was set by an environment variable, says so in the message, so that the operator does not
/// search the file for the key in vain.
fn append_variable_to_problem(problem: &mut Problem, overrides: &[Override]) {
    let sets_key = |set: &&Override| {
        let below = problem.key.strip_prefix(&set.key);
        below.is_some_and(|below| below.is_empty() || below.starts_with(['.', '[']))
    };
    // If several variables set the key, the last one provided the value.
    if let Some(Override { variable, .. }) = overrides.iter().rfind(sets_key) {
        problem.message.push_str(&format!(" (set by {variable})"));
    }
}

/// Reads a configuration file, without checking its keys.
pub fn read_toml_file(path: &Path) -> Result<toml::Table, ConfigError> {
    let text = glimpse_base::text::read(path).map_err(|cause| ConfigError::Unreadable {
        path: path.to_owned(),
        cause,
    })?;
    text.parse::<toml::Table>().map_err(|cause| {
        // Report the error's position but do not quote the offending line, which may contain a password.
        let start = cause.span().map_or(0, |span| span.start);
        let before = text.get(..start).unwrap_or_default();
        let line = before.matches('\n').count() + 1;
        let column = before.chars().rev().take_while(|c| *c != '\n').count() + 1;
        ConfigError::Syntax {
            path: path.to_owned(),
            cause: format!("line {line}, column {column}: {}", cause.message()),
        }
    })
}

/// Reads a secret from `file`, which the configuration key or flag `key` names, and strips trailing line ends.
pub fn read_optional_secret_file(
    key: &str,
    file: Option<&PathBuf>,
) -> Result<Option<String>, Problem> {
    let read = |path: &PathBuf| match glimpse_base::text::read(path) {
        Ok(text) => Ok(text.trim_end_matches(['\r', '\n']).to_owned()),
        Err(cause) => Err(Problem::new(key, format!("{}: {cause}", path.display()))),
    };
    file.map(read).transpose()
}
