//! Configuration keys that have been renamed. The old name still works, without a warning.
//!
//! Old names are replaced as soon as a table is read, so the rest of the crate sees only the new ones.

use glimpse_text::section::join_dotted_key;
use serde::{Serialize, Serializer, ser::Error as _};
use serde_json::Value as Json;
use toml::{Table, Value};

use crate::{Problem, schema::KEYS};

/// Returns the section, the old name and the new name of each renamed key.
pub(crate) fn renamed_keys() -> impl Iterator<Item = (&'static str, &'static str, &'static str)> {
    KEYS.iter()
        .filter_map(|key| Some((key.section.as_str(), key.old_name?, key.name)))
}

/// Records under which of its two names a renamed key was set.
pub(crate) struct Spelling {
    /// The key in dotted form, with its new name.
    pub(crate) key: String,
    /// The old name, without the section.
    pub(crate) old: &'static str,
    /// Whether the old name was used.
    pub(crate) is_old: bool,
}

/// Returns the old and new names in a section. Indexes, as in `stores[0]`, are ignored.
fn renamed_keys_in_section(section: &str) -> Vec<(&'static str, &'static str)> {
    let section: String = section.split(['[', ']']).step_by(2).collect();
    let rows = renamed_keys().filter(|row| row.0 == section);
    rows.map(|(_, old, new)| (old, new)).collect()
}

/// Returns the new name if `name` is an old name in `section`, and `name` otherwise.
pub(crate) fn resolve_renamed_key<'a>(section: &str, name: &'a str) -> &'a str {
    let mut renames = renamed_keys_in_section(section).into_iter();
    let found = renames.find(|(old, _)| *old == name);
    found.map_or(name, |(_, new)| new)
}

/// Replaces the old names in `table`, which holds the keys of `section`, and in the tables below it. Returns the
/// renamed keys that are set, and adds a problem for each key that is set under both names.
pub(crate) fn replace_old_config_key_names(
    table: &mut Table,
    section: &str,
    problems: &mut Vec<Problem>,
) -> Vec<Spelling> {
    let mut spellings = Vec::new();
    for (old, new) in renamed_keys_in_section(section) {
        let key = join_dotted_key(section, new);
        let is_old = table.contains_key(old);
        if let Some(value) = table.remove(old)
            && table.insert(new.to_owned(), value).is_some()
        {
            let message = format!("is also set under its old name, {old}; remove one of the two");
            problems.push(Problem::new(key, message));
        } else if table.contains_key(new) {
            spellings.push(Spelling { key, old, is_old });
        }
    }
    for (name, value) in table.iter_mut() {
        let below = join_dotted_key(section, name);
        if let Value::Table(inner) = value {
            spellings.extend(replace_old_config_key_names(inner, &below, problems));
        } else if let Value::Array(items) = value {
            for (index, item) in items.iter_mut().enumerate() {
                if let Value::Table(inner) = item {
                    let entry = format!("{below}[{index}]");
                    spellings.extend(replace_old_config_key_names(inner, &entry, problems));
                }
            }
        }
    }
    spellings
}

/// Serializes a [`Config`](crate::Config), or an optional one, with each renamed key under both of its names. Use it
/// for JSON output, where scripts may still read the old names. The result cannot be loaded as a configuration.
pub fn serialize_with_old_names<T, S>(config: &T, serializer: S) -> Result<S::Ok, S::Error>
where
    T: Serialize,
    S: Serializer,
{
    let mut json = serde_json::to_value(config).map_err(S::Error::custom)?;
    add_old_config_key_aliases(&mut json, "");
    json.serialize(serializer)
}

fn add_old_config_key_aliases(json: &mut Json, section: &str) {
    if let Json::Array(items) = json {
        for item in items {
            add_old_config_key_aliases(item, section);
        }
    } else if let Json::Object(fields) = json {
        for (name, field) in fields.iter_mut() {
            add_old_config_key_aliases(field, &join_dotted_key(section, name));
        }
        for (old, new) in renamed_keys_in_section(section) {
            if let Some(value) = fields.get(new).cloned() {
                fields.insert(old.to_owned(), value);
            }
        }
    }
}
