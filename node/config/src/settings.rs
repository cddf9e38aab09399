//! [`Settings`], the form of the configuration that Glimpse's own code passes around.
//!
//! [`Config`] and its tables are released, and cannot gain fields. The keys that were added later are declared in the
//! `extension` block of their table, and their values are in a second tree of tables with the same names.

use std::ops::Deref;

use glimpse_text::{
    messages::simplify_library_error_message,
    section::{Extensible, Section, Visitor},
};
use serde::{Serialize, Serializer, de::DeserializeOwned, ser::Error as _};
use toml::{Table, Value};

use crate::{Config, Problem, glance::Report};

/// The whole configuration. It dereferences to [`Config`], so a released function can take a reference to it.
#[derive(Debug, Clone, Default)]
#[doc(hidden)]
#[non_exhaustive]
pub struct Settings {
    /// The keys of release 0.1.2.
    pub config: Config,
    /// The later keys, as in `extension.limits.KEY`. A list has one entry for each entry of that list in `config`.
    pub extension: <Config as Extensible>::Extension,
    /// The report of the conversion, if the settings were made from Glance's files.
    pub glance: Option<Report>,
}

impl Settings {
    /// Returns every key with its value, as in a file. Secrets are redacted.
    pub(crate) fn to_table(&self) -> Result<Table, toml::ser::Error> {
        serialize_with_extension(&self.config, &self.extension)
    }
}

impl From<Config> for Settings {
    /// Gives the later keys their defaults.
    fn from(config: Config) -> Self {
        // Parsing the configuration's own table gives each list the right number of entries.
        let table = Table::try_from(&config).unwrap_or_default();
        Self {
            extension: table.try_into().unwrap_or_default(),
            config,
            glance: None,
        }
    }
}

impl Deref for Settings {
    type Target = Config;

    fn deref(&self) -> &Config {
        &self.config
    }
}

impl Section for Settings {
    fn visit_keys(&self, section: &str, visitor: &mut Visitor<'_>) {
        self.config.visit_keys(section, visitor);
        self.extension.visit_keys(section, visitor);
    }

    fn copy_key(&mut self, from: &Self, path: &[&str]) {
        self.config.copy_key(&from.config, path);
        self.extension.copy_key(&from.extension, path);
    }
}

impl Serialize for Settings {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let table = self.to_table().map_err(S::Error::custom)?;
        table.serialize(serializer)
    }
}

/// Parses the keys of a released table and those of its extension.
pub(crate) fn parse_with_extension<T>(table: Table) -> Result<(T, T::Extension), Problem>
where
    T: Extensible<Extension: Section + DeserializeOwned> + DeserializeOwned,
{
    // Some released tables refuse keys that they do not know. An extension ignores them.
    let table = Value::Table(table);
    let mut released = table.clone();
    T::Extension::default().visit_keys("", &mut |key, _| {
        remove_key(&mut released, &Vec::from_iter(key.path().split('.')));
    });
    Ok((parse(released)?, parse(table)?))
}

fn parse<T: DeserializeOwned>(table: Value) -> Result<T, Problem> {
    serde_path_to_error::deserialize(table).map_err(|error| {
        let key = error.path().to_string();
        let message = simplify_library_error_message(error.into_inner().message());
        Problem::new(key, message)
    })
}

/// Removes a key, also from every entry of a list on the way. `path` has the parts of the key's dotted name.
fn remove_key(value: &mut Value, path: &[&str]) {
    match (value, path) {
        (Value::Table(table), [name]) => drop(table.remove(*name)),
        (Value::Table(table), [name, rest @ ..]) => {
            if let Some(below) = table.get_mut(*name) {
                remove_key(below, rest);
            }
        }
        (Value::Array(entries), _) => {
            for entry in entries {
                remove_key(entry, path);
            }
        }
        _ => {}
    }
}

fn serialize_with_extension<T>(
    released: &T,
    extension: &T::Extension,
) -> Result<Table, toml::ser::Error>
where
    T: Extensible<Extension: Serialize> + Serialize,
{
    let mut table = Table::try_from(released)?;
    add_keys(&mut table, Table::try_from(extension)?);
    Ok(table)
}

/// Adds the keys of an extension to its released table. The two share only the names of tables and lists.
fn add_keys(released: &mut Table, extension: Table) {
    for (name, value) in extension {
        match (released.get_mut(&name), value) {
            (Some(Value::Table(table)), Value::Table(added)) => add_keys(table, added),
            (Some(Value::Array(entries)), Value::Array(added)) => {
                for pair in entries.iter_mut().zip(added) {
                    if let (Value::Table(entry), Value::Table(added)) = pair {
                        add_keys(entry, added);
                    }
                }
            }
            (_, value) => drop(released.insert(name, value)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    glimpse_text::section! {
        pub struct File {
            /// A table.
            pub limits: Limits => table;
            /// A list.
            pub rules: Vec<Rule> = vec![Rule::default()] => list;
        }
        extension {
            /// A later table.
            pub sharing: Sharing => table;
        }
    }

    glimpse_text::section! {
        pub struct Limits {
            /// A released key.
            pub size: u64 = 1;
        }
        extension {
            /// A later key.
            pub queue: u64 = 2 => node_reloads, min(1);
        }
    }

    glimpse_text::section! {
        #[serde(deny_unknown_fields)]
        pub struct Rule {
            /// A released key.
            pub name: String;
        }
        extension {
            /// A later key.
            pub weight: u64 = 3;
        }
    }

    glimpse_text::section! {
        pub struct Sharing {
            /// A key of a later table.
            pub label: String;
        }
    }

    fn parse_file(text: &str) -> Result<(File, <File as Extensible>::Extension), Problem> {
        parse_with_extension(text.parse().unwrap())
    }

    #[test]
    fn later_keys_are_read_and_written_beside_released_ones() {
        let text = "limits = { size = 5, queue = 6 }
            sharing = { label = 'rack' }
            rules = [{ name = 'a', weight = 7 }, { name = 'b', weight = 8 }]";
        let (file, extension) = parse_file(text).unwrap();
        assert_eq!((file.limits.size, extension.limits.queue), (5, 6));
        assert_eq!((&*file.rules[1].name, extension.rules[1].weight), ("b", 8));
        assert_eq!(extension.sharing.label, "rack");
        assert_eq!(
            serialize_with_extension(&file, &extension).unwrap(),
            text.parse::<Table>().unwrap()
        );
    }

    #[test]
    fn later_keys_have_defaults_also_in_the_default_entries_of_a_list() {
        let (file, extension) = parse_file("").unwrap();
        let defaults = "limits = { size = 1, queue = 2 }
            sharing = { label = '' }
            rules = [{ name = '', weight = 3 }]";
        assert_eq!(
            serialize_with_extension(&file, &extension).unwrap(),
            defaults.parse::<Table>().unwrap()
        );
    }

    #[test]
    fn errors_name_the_key() {
        for (text, key) in [
            ("limits = { queue = 'many' }", "limits.queue"),
            ("rules = [{}, { weight = -1 }]", "rules[1].weight"),
            ("rules = [{ wieght = 1 }]", "rules[0].wieght"),
        ] {
            assert_eq!(parse_file(text).unwrap_err().key, key);
        }
    }

    #[test]
    fn extension_declares_only_later_keys() {
        let (_, extension) = parse_file("limits = { queue = 0 }").unwrap();
        let mut keys = Vec::new();
        extension.visit_keys("", &mut |key, _| {
            keys.push((key.path(), key.violated_bound.is_some()));
        });
        let expected = [
            ("sharing", false),
            ("sharing.label", false),
            ("limits.queue", true),
            ("rules.weight", false),
            ("rules[0].weight", false),
        ];
        assert_eq!(keys, expected.map(|(key, is_bad)| (key.to_owned(), is_bad)));
    }

    #[test]
    fn reload_copies_one_later_key() {
        let (_, mut current) = parse_file("").unwrap();
        let (_, new) = parse_file("limits.queue = 9\nsharing.label = 'rack'").unwrap();
        current.copy_key(&new, &["limits", "queue"]);
        assert_eq!((current.limits.queue, &*current.sharing.label), (9, ""));
    }

    #[test]
    fn settings_from_config_have_an_extension_for_each_list_entry() {
        let mut config = Config::default();
        config.stores.push(crate::StoreConfig::default());
        config.placement.push(crate::Placement::default());
        let extension = Settings::from(config).extension;
        assert_eq!((extension.stores.len(), extension.placement.len()), (2, 1));
    }
}
