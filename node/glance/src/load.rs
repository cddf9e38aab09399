//! Loads a node's configuration from either kind of file: Glimpse's TOML, or `glance-api.conf`.

use std::{ffi::OsString, path::Path};

use glimpse_config::{
    Config, ConfigError, Problem, Review, apply_dotted_key, default_config_table,
    glance::RETENTION_KEY, is_missing_cluster_ca, read_toml_file,
};
use toml::Value;

use crate::{
    convert::direct::{self, Converted},
    database,
};

/// The name by which Glance's configuration is recognized.
const FILE_NAME: &str = "glance-api.conf";

/// Loads the configuration as [`Config::load`] does, but also from Glance's files, and checks the database's keys.
pub fn load_config(
    file: Option<&Path>,
    environment: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<Config, ConfigError> {
    load(file, Vec::from_iter(environment), check_database)
}

/// Loads the configuration as [`load_config`] does, but accepts cluster addresses that need certificates although the
/// node has none. This is for the commands that give the node its cluster's CA.
pub fn load_without_cluster_ca(
    file: Option<&Path>,
    environment: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<Config, ConfigError> {
    load(file, Vec::from_iter(environment), |config, problems| {
        problems.retain(|problem| !is_missing_cluster_ca(problem));
        check_database(config, problems);
    })
}

/// Loads only `[registry]` from Glance's files. The jobs in which deployment tools prepare the database lack the
/// certificates and other files that the remaining options name.
pub fn load_database_only(file: &Path) -> Result<Config, ConfigError> {
    let mut environment = Vec::from_iter(std::env::vars_os());
    if !is_glance_file(file) {
        let message = format!("must name Glance's {FILE_NAME}");
        return Err(ConfigError::Invalid(vec![Problem::new(
            "--config", message,
        )]));
    }
    let mut converted = convert(file, &environment)?;

    environment.retain(|(name, _)| name.to_string_lossy().starts_with("GLIMPSE_REGISTRY"));
    converted.table.retain(|key, _| key == "registry");
    converted
        .own_keys
        .retain(|(key, _)| key.starts_with("registry.") || key.starts_with("limits.metadef_"));
    converted.report.refusals.retain(|refusal| {
        refusal.key.starts_with("[database]") || refusal.key.ends_with("metadata_encryption_key")
    });
    converted.report.check()?;
    from_converted(file, converted, environment, check_database)
}

fn load(
    file: Option<&Path>,
    environment: Vec<(OsString, OsString)>,
    review: Review,
) -> Result<Config, ConfigError> {
    if let Some(file) = file
        && is_glance_file(file)
    {
        return from_converted(file, convert(file, &environment)?, environment, review);
    }
    let table = file.map(read_toml_file).transpose()?.unwrap_or_default();
    Config::load_table(file, table, environment, review)
}

pub(crate) fn check_database(config: &Config, problems: &mut Vec<Problem>) {
    problems.extend(database::configured(&config.registry).err());
}

/// Returns true if `file` is Glance's. A Glimpse configuration that merely has the same name is not.
pub(crate) fn is_glance_file(file: &Path) -> bool {
    let is_own_format = |table: toml::Table| {
        let known = default_config_table();
        !table.is_empty() && table.keys().all(|key| known.contains_key(key))
    };
    file.ends_with(FILE_NAME) && !read_toml_file(file).is_ok_and(is_own_format)
}

fn convert(file: &Path, environment: &[(OsString, OsString)]) -> Result<Converted, ConfigError> {
    direct::convert(file, environment)
        .map_err(|cause| ConfigError::Invalid(vec![Problem::new("--config", format!("{cause:#}"))]))
}

fn from_converted(
    file: &Path,
    mut converted: Converted,
    environment: Vec<(OsString, OsString)>,
    review: Review,
) -> Result<Config, ConfigError> {
    let glance_stores = converted.table.get("stores").and_then(Value::as_array);
    let glance_stores: Vec<String> = glance_stores
        .into_iter()
        .flatten()
        .filter_map(|store| store.get("name")?.as_str().map(str::to_owned))
        .collect();

    let known = default_config_table();
    let mut problems = Vec::new();
    for (key, text) in &converted.own_keys {
        if let Err(cause) = apply_dotted_key(&known, &mut converted.table, key, text) {
            problems.push(Problem::new(format!("[glimpse] {key}"), cause.to_string()));
        }
    }
    if !problems.is_empty() {
        return Err(ConfigError::Invalid(problems));
    }

    let mut config = Config::load_table(Some(file), converted.table, environment, review)?;
    if !config.registry.is_database() {
        let why = "a node that starts from Glance's files needs Glance's database";
        problems = converted.report.refusals;
        problems.push(Problem::new("[database] connection", why));
        return Err(ConfigError::Invalid(problems));
    }
    let names = config.stores.iter().map(|store| store.name.clone());
    converted.report.own_stores = names.filter(|name| !glance_stores.contains(name)).collect();
    let is_in_file = converted
        .own_keys
        .iter()
        .any(|(key, _)| key == RETENTION_KEY);
    let is_in_variable = config
        .overrides
        .iter()
        .any(|entry| entry.key == RETENTION_KEY);
    converted.report.has_own_retention = is_in_file || is_in_variable;
    config.glance = Some(converted.report);
    Ok(config)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load_registry(keys: &str) -> Result<Config, Vec<Problem>> {
        Config::from_table(
            format!("[registry]\n{keys}").parse().unwrap(),
            check_database,
        )
    }

    #[test]
    fn invalid_database_settings_are_rejected() {
        let mysql = "type = \"mysql\"\nurl = \"mysql://u@h/d\"\n";
        for (keys, key, words) in [
            ("type = \"oracle\"", "registry.type", "not a registry type"),
            ("url = \"sqlite:///x\"", "registry.type", "takes no URL"),
            ("type = \"sqlite\"", "registry.url", "not a valid URL"),
            (
                "type = \"mysql\"\nurl = \"sqlite:///x\"",
                "registry.url",
                "not a mysql URL",
            ),
            (
                &format!("{mysql}password_file = \"/none\""),
                "registry.password_file",
                "/none",
            ),
            (&format!("{mysql}page = 0"), "registry.page", "from 1"),
            (
                &format!("{mysql}worker_self_reference_url = \"http\""),
                "registry.worker_self_reference_url",
                "a URL",
            ),
        ] {
            let problems = load_registry(keys).unwrap_err();
            assert_eq!(problems.len(), 1, "{problems:?}");
            assert_eq!(problems[0].key, key, "{problems:?}");
            assert!(problems[0].message.contains(words), "{problems:?}");
        }
        assert!(load_registry(mysql).is_ok());
    }
}
