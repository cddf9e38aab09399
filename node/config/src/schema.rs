//! The declared keys and their defaults, which are used to find unknown and changed keys.

use std::sync::LazyLock;

use glimpse_base::{
    Secret,
    section::{Key, Section as _, join_dotted_key},
};
use toml::{Table, Value};

use crate::{Config, Problem, ProblemKind, sections::temp_urls::KEY_FILES};

/// The declarations of all keys and tables. The keys of a list's entries appear once, without an index.
pub(crate) static KEYS: LazyLock<Vec<Key>> = LazyLock::new(|| {
    let mut keys = Vec::new();
    Config::default().visit_keys("", &mut |key, _| keys.push(key));
    keys.retain(|key| !key.section.contains('['));
    keys
});

/// Returns every key with its default, as a TOML table.
pub fn default_config_table() -> Table {
    // The defaults can always be represented in TOML; a test verifies this.
    Table::try_from(Config::default()).unwrap_or_default()
}

/// Returns a problem for each key of `table` that is not in `known`, by its dotted name.
pub(crate) fn find_unknown_config_keys(known: &Table, table: &Table) -> Vec<Problem> {
    let mut found = Vec::new();
    collect_unknown_keys(known, table, "", &mut found);
    found
}

/// Returns the dotted names of the keys whose values differ. A list is compared as a whole.
pub fn changed_keys(old: &Config, new: &Config) -> Vec<String> {
    let [old_table, new_table] =
        [old, new].map(|config| Table::try_from(config).unwrap_or_default());
    let mut found = Vec::new();
    collect_changed_keys(&old_table, &new_table, "", &mut found);

    // Secrets are redacted when serialized, so compare them separately.
    let old_secrets = list_config_secrets(old);
    for secret in list_config_secrets(new) {
        let key = secret.0.split('[').next().unwrap_or_default().to_owned();
        if !old_secrets.contains(&secret) && !found.contains(&key) {
            found.push(key);
        }
    }
    found
}

fn collect_changed_keys(old: &Table, new: &Table, section: &str, found: &mut Vec<String>) {
    for (key, value) in new {
        let name = join_dotted_key(section, key);
        match (old.get(key), value) {
            (Some(Value::Table(old)), Value::Table(new)) => {
                collect_changed_keys(old, new, &name, found);
            }
            (Some(old), new) if old == new => {}
            (Some(_) | None, _) => found.push(name),
        }
    }
}

/// Returns the dotted name and the value of each secret.
fn list_config_secrets(config: &Config) -> Vec<(String, Secret)> {
    let mut secrets = Vec::new();
    config.visit_keys("", &mut |key, value| {
        if let Some(secret) = value.downcast_ref::<Secret>() {
            secrets.push((key.path(), secret.clone()));
        }
    });
    for (index, key) in config.api.temp_urls.keys.iter().enumerate() {
        secrets.push((format!("{KEY_FILES}[{index}]"), key.clone()));
    }
    secrets
}

fn collect_unknown_keys(known: &Table, table: &Table, section: &str, found: &mut Vec<Problem>) {
    for (key, value) in table {
        let name = join_dotted_key(section, key);
        match (known.get(key), value) {
            (None, _) => found.push(
                Problem::new(&name, unknown_key_message(known, key))
                    .of_kind(ProblemKind::UnknownKey),
            ),
            (Some(Value::Table(known)), Value::Table(table)) => {
                collect_unknown_keys(known, table, &name, found);
            }
            (Some(Value::Array(known)), Value::Array(items)) => {
                let Some(Value::Table(known)) = known.first() else {
                    continue;
                };
                for (index, item) in items.iter().enumerate() {
                    if let Value::Table(table) = item {
                        collect_unknown_keys(known, table, &format!("{name}[{index}]"), found);
                    }
                }
            }
            // A value of the wrong type is reported during deserialization.
            (Some(_), _) => {}
        }
    }
}

/// Builds the error message for an unknown key, suggesting a similar key of the same table if there is one.
fn unknown_key_message(known: &Table, key: &str) -> String {
    match nearest_name(known.keys().map(String::as_str), key) {
        Some(name) => format!("unknown key; did you mean {name:?}?"),
        None => "unknown key".to_owned(),
    }
}

/// Returns the name in `names` that is most similar to the misspelled `wrong`. Returns `None` unless their edit
/// distance is at most 2 and less than half the length of `wrong`.
pub fn nearest_name<'a>(names: impl Iterator<Item = &'a str>, wrong: &str) -> Option<&'a str> {
    let (steps, name) = names
        .map(|name| (strsim::osa_distance(name, wrong), name))
        .min()?;
    (steps <= 2 && steps * 2 < wrong.len()).then_some(name)
}
